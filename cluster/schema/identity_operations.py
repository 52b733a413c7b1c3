"""The catalogue's entries for the supported operations of AWS IAM and AWS STS: users, roles and temporary credentials.

`refused` lists the fields of features that Keycluster deliberately omits: session policies, permissions boundaries,
managed policies, tags on users, roles and sessions, MFA, source identities, and providers that support only OAuth 2.0.

Source: the API references of AWS IAM (2010-05-08) and AWS STS (2011-06-15).
"""

from typing import Final

from keycluster.cluster.schema.operation import Operation, Plane, Service
from keycluster.cluster.wire.errors import KMSInternalException

_READ, _WRITE = Plane.READ, Plane.WRITE
_USER: Final = ("user_name",)
_ROLE: Final = ("role_name",)
_POLICY: Final = ("policy_name",)
_DOCUMENT: Final = ("policy_document",)
_PAGE: Final = ("marker", "max_items")
_KEY: Final = ("access_key_id",)
_SESSION: Final = ("role_arn", "role_session_name", "duration_seconds")
_SESSION_POLICIES: Final = ("policy", "policy_arns")


def _iam(
    name: str, plane: Plane, summary: str, recorded: tuple[str, ...], *, refused: tuple[str, ...] = ()
) -> Operation:
    action = f"iam:{name}"
    unavailable, service = KMSInternalException, Service.IAM
    return Operation(
        action, plane, None, unavailable, summary, action, recorded=recorded, service=service, refused=refused
    )


def _sts(
    name: str,
    plane: Plane,
    summary: str,
    recorded: tuple[str, ...] = (),
    *,
    refused: tuple[str, ...] = (),
    clearances: int = 1,
    is_signed: bool = True,
) -> Operation:
    action = f"sts:{name}"
    return Operation(
        action,
        plane,
        None,
        KMSInternalException,
        summary,
        action,
        clearances=clearances,
        recorded=recorded,
        service=Service.STS,
        refused=refused,
        is_signed=is_signed,
    )


def _own(name: str, plane: Plane, summary: str, recorded: tuple[str, ...]) -> Operation:
    """Defines an operation that AWS lacks. Its action has the prefix `iam:`, so that `iam:*` allows and denies it."""
    action, own = f"iam:{name}", Service.KEYCLUSTER
    return Operation(name, plane, None, KMSInternalException, summary, action, recorded=recorded, service=own)


IDENTITY_OPERATIONS: Final = (
    # Any valid access key may ask for its own identity, regardless of policies.
    _sts("GetCallerIdentity", _READ, "Returns the account and principal of the caller's access key.", clearances=0),
    _sts(
        "AssumeRole",
        _WRITE,
        "Assumes a role, and returns temporary credentials for it.",
        (*_SESSION, "external_id"),
        refused=(
            *_SESSION_POLICIES,
            "tags",
            "transitive_tag_keys",
            "serial_number",
            "token_code",
            "source_identity",
            "provided_contexts",
            "minimum_session_token_size",
        ),
    ),
    _sts(
        "AssumeRoleWithWebIdentity",
        _WRITE,
        "Assumes a role with an identity token, for workloads that have no access key.",
        _SESSION,
        refused=(*_SESSION_POLICIES, "provider_id", "minimum_session_token_size"),
        is_signed=False,
    ),
    _iam("CreateUser", _WRITE, "Creates a user.", ("path", *_USER), refused=("permissions_boundary", "tags")),
    _iam("GetUser", _READ, "Describes a user, by default the caller.", _USER),
    _iam("ListUsers", _READ, "Lists the account's users (paginated).", ("path_prefix", *_PAGE)),
    _iam("DeleteUser", _WRITE, "Deletes a user that has no access keys or policies.", _USER),
    _iam(
        "CreateRole",
        _WRITE,
        "Creates a role. Its trust policy decides who may assume it.",
        ("path", *_ROLE, "assume_role_policy_document", "description", "max_session_duration"),
        refused=("permissions_boundary", "tags", "max_signin_session_duration"),
    ),
    _iam("GetRole", _READ, "Describes a role, with its trust policy.", _ROLE),
    _iam("ListRoles", _READ, "Lists the account's roles (paginated).", ("path_prefix", *_PAGE)),
    _iam("DeleteRole", _WRITE, "Deletes a role that has no policies, and revokes its sessions.", _ROLE),
    _iam(
        "CreateServiceLinkedRole",
        _WRITE,
        "Lets a service use the keys that the account allows it, and creates its AWS managed key.",
        ("aws_service_name", "description"),
        refused=("custom_suffix",),
    ),
    _iam("DeleteServiceLinkedRole", _WRITE, "Revokes a service's access to the account, and its sessions.", _ROLE),
    _iam(
        "GetServiceLinkedRoleDeletionStatus",
        _READ,
        "Returns the status of a DeleteServiceLinkedRole, which is complete as soon as that call returns.",
        ("deletion_task_id",),
    ),
    _iam("UpdateAssumeRolePolicy", _WRITE, "Replaces a role's trust policy.", (*_ROLE, *_DOCUMENT)),
    _iam("PutUserPolicy", _WRITE, "Adds a policy to a user, or replaces it.", (*_USER, *_POLICY, *_DOCUMENT)),
    _iam("GetUserPolicy", _READ, "Returns a user's policy as a JSON string.", (*_USER, *_POLICY)),
    _iam("ListUserPolicies", _READ, "Lists the names of a user's policies (paginated).", (*_USER, *_PAGE)),
    _iam("DeleteUserPolicy", _WRITE, "Removes a policy from a user.", (*_USER, *_POLICY)),
    _iam("PutRolePolicy", _WRITE, "Adds a policy to a role, or replaces it.", (*_ROLE, *_POLICY, *_DOCUMENT)),
    _iam("GetRolePolicy", _READ, "Returns a role's policy as a JSON string.", (*_ROLE, *_POLICY)),
    _iam("ListRolePolicies", _READ, "Lists the names of a role's policies (paginated).", (*_ROLE, *_PAGE)),
    _iam("DeleteRolePolicy", _WRITE, "Removes a policy from a role.", (*_ROLE, *_POLICY)),
    _iam("CreateAccessKey", _WRITE, "Creates an access key for a user. Its secret is shown only once.", _USER),
    _iam("ListAccessKeys", _READ, "Lists a user's access keys, without their secrets.", (*_USER, *_PAGE)),
    _iam("UpdateAccessKey", _WRITE, "Activates or deactivates a user's access key.", (*_USER, *_KEY, "status")),
    _iam("DeleteAccessKey", _WRITE, "Deletes a user's access key. On return, no node accepts it.", (*_USER, *_KEY)),
    _own("ListRoleSessions", _READ, "Lists the sessions of one or all roles (paginated).", (*_ROLE, "limit", "marker")),
    _own(
        "RevokeRoleSessions",
        _WRITE,
        "Revokes one or all sessions of a role, and those chained from them. On return, no node accepts them.",
        (*_ROLE, *_KEY),
    ),
)
