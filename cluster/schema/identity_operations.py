"""The catalogue's entries for the supported operations of AWS IAM and AWS STS: users, roles and temporary credentials.

`refused` lists the fields of features that Keycluster deliberately omits, such as MFA, console sign-in, and providers
that support only OAuth 2.0.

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
_GROUP: Final = ("group_name",)
_ARN: Final = ("policy_arn",)
_VERSION: Final = (*_ARN, "version_id")
_BOUNDARY: Final = ("permissions_boundary",)
_TAGS: Final = ("tags",)
_TAG_KEYS: Final = ("tag_keys",)
_PREFIX: Final = ("path_prefix", *_PAGE)
_PROVIDER: Final = ("open_id_connect_provider_arn",)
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
        (*_SESSION, "external_id", *_SESSION_POLICIES, "tags", "transitive_tag_keys", "incoming_transitive_tags"),
        refused=(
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
        (*_SESSION, *_SESSION_POLICIES, "principal_tags", "transitive_tag_keys"),
        refused=("provider_id", "minimum_session_token_size"),
        is_signed=False,
    ),
    _sts(
        "GetSessionToken",
        _WRITE,
        "Returns temporary credentials with the caller's own permissions, except for IAM.",
        ("duration_seconds",),
        refused=("serial_number", "token_code", "minimum_session_token_size"),
        clearances=0,
    ),
    _iam("CreateUser", _WRITE, "Creates a user.", ("path", *_USER, *_BOUNDARY, *_TAGS)),
    _iam("GetUser", _READ, "Describes a user, by default the caller.", _USER),
    _iam("ListUsers", _READ, "Lists the account's users (paginated).", ("path_prefix", *_PAGE)),
    _iam("DeleteUser", _WRITE, "Deletes a user that has no access keys, policies or groups.", _USER),
    _iam(
        "CreateRole",
        _WRITE,
        "Creates a role. Its trust policy decides who may assume it.",
        ("path", *_ROLE, "assume_role_policy_document", "description", "max_session_duration", *_BOUNDARY, *_TAGS),
        refused=("max_signin_session_duration",),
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
    _iam(
        "UpdateUser",
        _WRITE,
        "Changes a user's name or path. Its unique id and access keys stay.",
        (*_USER, "new_path", "new_user_name"),
    ),
    _iam(
        "UpdateRole",
        _WRITE,
        "Changes a role's description or longest session duration.",
        (*_ROLE, "description", "max_session_duration"),
        refused=("max_signin_session_duration", "reset_max_signin_session_duration"),
    ),
    _iam("UpdateRoleDescription", _WRITE, "Changes a role's description.", (*_ROLE, "description")),
    _iam("GetAccessKeyLastUsed", _READ, "Returns when a user's access key was last used, and for which service.", _KEY),
    # Managed policies.
    _iam("CreatePolicy", _WRITE, "Creates a managed policy.", (*_POLICY, "path", *_DOCUMENT, "description", *_TAGS)),
    _iam("GetPolicy", _READ, "Describes a managed policy, without its document.", _ARN),
    _iam(
        "ListPolicies",
        _READ,
        "Lists managed policies (paginated).",
        ("scope", "only_attached", "policy_usage_filter", *_PREFIX),
    ),
    _iam("DeletePolicy", _WRITE, "Deletes a managed policy that is unused and has only its default version.", _ARN),
    _iam(
        "CreatePolicyVersion",
        _WRITE,
        "Adds a version to a managed policy, which can have five.",
        (*_ARN, *_DOCUMENT, "set_as_default"),
    ),
    _iam("GetPolicyVersion", _READ, "Returns a version of a managed policy, with its document.", _VERSION),
    _iam("ListPolicyVersions", _READ, "Lists a managed policy's versions, newest first (paginated).", (*_ARN, *_PAGE)),
    _iam("SetDefaultPolicyVersion", _WRITE, "Puts a version of a managed policy into effect.", _VERSION),
    _iam("DeletePolicyVersion", _WRITE, "Deletes a version of a managed policy, other than the default.", _VERSION),
    _iam(
        "ListEntitiesForPolicy",
        _READ,
        "Lists the users, roles and groups that use a managed policy (paginated).",
        (*_ARN, "entity_filter", "policy_usage_filter", *_PREFIX),
    ),
    _iam("AttachUserPolicy", _WRITE, "Attaches a managed policy to a user.", (*_USER, *_ARN)),
    _iam("DetachUserPolicy", _WRITE, "Detaches a managed policy from a user.", (*_USER, *_ARN)),
    _iam("ListAttachedUserPolicies", _READ, "Lists a user's managed policies (paginated).", (*_USER, *_PREFIX)),
    _iam("AttachRolePolicy", _WRITE, "Attaches a managed policy to a role.", (*_ROLE, *_ARN)),
    _iam("DetachRolePolicy", _WRITE, "Detaches a managed policy from a role.", (*_ROLE, *_ARN)),
    _iam("ListAttachedRolePolicies", _READ, "Lists a role's managed policies (paginated).", (*_ROLE, *_PREFIX)),
    _iam("AttachGroupPolicy", _WRITE, "Attaches a managed policy to a group.", (*_GROUP, *_ARN)),
    _iam("DetachGroupPolicy", _WRITE, "Detaches a managed policy from a group.", (*_GROUP, *_ARN)),
    _iam("ListAttachedGroupPolicies", _READ, "Lists a group's managed policies (paginated).", (*_GROUP, *_PREFIX)),
    _iam("PutUserPermissionsBoundary", _WRITE, "Sets a user's permissions boundary.", (*_USER, *_BOUNDARY)),
    _iam("DeleteUserPermissionsBoundary", _WRITE, "Removes a user's permissions boundary.", _USER),
    _iam("PutRolePermissionsBoundary", _WRITE, "Sets a role's permissions boundary.", (*_ROLE, *_BOUNDARY)),
    _iam("DeleteRolePermissionsBoundary", _WRITE, "Removes a role's permissions boundary.", _ROLE),
    # Groups.
    _iam("CreateGroup", _WRITE, "Creates a group.", ("path", *_GROUP)),
    _iam("GetGroup", _READ, "Describes a group, and lists its users (paginated).", (*_GROUP, *_PAGE)),
    _iam("ListGroups", _READ, "Lists the account's groups (paginated).", _PREFIX),
    _iam("UpdateGroup", _WRITE, "Changes a group's name or path.", (*_GROUP, "new_path", "new_group_name")),
    _iam("DeleteGroup", _WRITE, "Deletes a group that has no users or policies.", _GROUP),
    _iam("AddUserToGroup", _WRITE, "Adds a user to a group.", (*_GROUP, *_USER)),
    _iam("RemoveUserFromGroup", _WRITE, "Removes a user from a group.", (*_GROUP, *_USER)),
    _iam("ListGroupsForUser", _READ, "Lists a user's groups (paginated).", (*_USER, *_PAGE)),
    _iam("PutGroupPolicy", _WRITE, "Adds a policy to a group, or replaces it.", (*_GROUP, *_POLICY, *_DOCUMENT)),
    _iam("GetGroupPolicy", _READ, "Returns a group's policy as a JSON string.", (*_GROUP, *_POLICY)),
    _iam("ListGroupPolicies", _READ, "Lists the names of a group's policies (paginated).", (*_GROUP, *_PAGE)),
    _iam("DeleteGroupPolicy", _WRITE, "Removes a policy from a group.", (*_GROUP, *_POLICY)),
    # Tags.
    _iam("TagUser", _WRITE, "Adds tags to a user, or replaces their values.", (*_USER, *_TAGS)),
    _iam("UntagUser", _WRITE, "Removes tags from a user.", (*_USER, *_TAG_KEYS)),
    _iam("ListUserTags", _READ, "Lists a user's tags (paginated).", (*_USER, *_PAGE)),
    _iam("TagRole", _WRITE, "Adds tags to a role, or replaces their values.", (*_ROLE, *_TAGS)),
    _iam("UntagRole", _WRITE, "Removes tags from a role.", (*_ROLE, *_TAG_KEYS)),
    _iam("ListRoleTags", _READ, "Lists a role's tags (paginated).", (*_ROLE, *_PAGE)),
    _iam("TagPolicy", _WRITE, "Adds tags to a managed policy, or replaces their values.", (*_ARN, *_TAGS)),
    _iam("UntagPolicy", _WRITE, "Removes tags from a managed policy.", (*_ARN, *_TAG_KEYS)),
    _iam("ListPolicyTags", _READ, "Lists a managed policy's tags (paginated).", (*_ARN, *_PAGE)),
    # Things that can't exist here, which tools look for before they delete a user or role.
    _iam("ListInstanceProfiles", _READ, "Returns an empty list: there are no instance profiles.", _PREFIX),
    _iam(
        "ListInstanceProfilesForRole", _READ, "Returns an empty list: there are no instance profiles.", (*_ROLE, *_PAGE)
    ),
    _iam("ListMFADevices", _READ, "Returns an empty list: there are no MFA devices.", (*_USER, *_PAGE)),
    _iam(
        "ListVirtualMFADevices",
        _READ,
        "Returns an empty list: there are no MFA devices.",
        ("assignment_status", *_PAGE),
    ),
    _iam("ListSSHPublicKeys", _READ, "Returns an empty list: there are no SSH keys.", (*_USER, *_PAGE)),
    _iam(
        "ListSigningCertificates", _READ, "Returns an empty list: there are no signing certificates.", (*_USER, *_PAGE)
    ),
    _iam(
        "ListServiceSpecificCredentials",
        _READ,
        "Returns an empty list: there are no such credentials.",
        (*_USER, "service_name", "all_users", *_PAGE),
    ),
    _iam("ListAccountAliases", _READ, "Returns an empty list: there are no account aliases.", _PAGE),
    _iam("GetLoginProfile", _READ, "Fails with NoSuchEntity: users have no passwords.", _USER),
    _iam("DeleteLoginProfile", _READ, "Fails with NoSuchEntity: users have no passwords.", _USER),
    # OpenID Connect providers.
    _iam(
        "CreateOpenIDConnectProvider",
        _WRITE,
        "Sets the audiences that the account accepts from an issuer. An operator registers the issuer itself.",
        ("url", "client_id_list", "thumbprint_list", "tags"),
        refused=("context_provider", "identity_center_instance_arn"),
    ),
    _iam("GetOpenIDConnectProvider", _READ, "Describes an OpenID Connect provider.", _PROVIDER),
    _iam("ListOpenIDConnectProviders", _READ, "Lists the account's OpenID Connect providers.", ()),
    _iam("DeleteOpenIDConnectProvider", _WRITE, "Deletes a provider. The account then rejects its tokens.", _PROVIDER),
    _iam("AddClientIDToOpenIDConnectProvider", _WRITE, "Adds an accepted audience.", (*_PROVIDER, "client_id")),
    _iam("RemoveClientIDFromOpenIDConnectProvider", _WRITE, "Removes an audience.", (*_PROVIDER, "client_id")),
    _iam(
        "UpdateOpenIDConnectProviderThumbprint",
        _WRITE,
        "Replaces a provider's thumbprints, which are stored but have no effect.",
        (*_PROVIDER, "thumbprint_list"),
    ),
    _iam("TagOpenIDConnectProvider", _WRITE, "Adds or replaces a provider's tags.", (*_PROVIDER, "tags")),
    _iam("UntagOpenIDConnectProvider", _WRITE, "Removes tags from a provider.", (*_PROVIDER, "tag_keys")),
    _iam("ListOpenIDConnectProviderTags", _READ, "Lists a provider's tags (paginated).", (*_PROVIDER, *_PAGE)),
    _own(
        "ListRoleSessions", _READ, "Lists a role's or the account's sessions (paginated).", (*_ROLE, "limit", "marker")
    ),
    _own(
        "RevokeRoleSessions",
        _WRITE,
        "Revokes one session or all of a role's, and those chained from them. On return, no node accepts them.",
        (*_ROLE, *_KEY),
    ),
)
