"""The command that repeats a revocation after a restore, with tag 210."""

from enum import StrEnum
from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    request_only,
    size_only,
    write,
)
from keycluster.cluster.schema.operation import operator_operation
from keycluster.cluster.versions import Since

UNKNOWN_KIND: Final = "Kind must be one of"
"""Begins the error of a release that lacks a kind of revocation."""
ROTATED_TO: Final = "rotated-to"
"""Marks material that its key may have been rotated to after the backup. Deleting it made the whole key unusable."""
BY_OPERATOR: Final = "operator"
"""Marks material that an operator has disabled, and so may enable again."""
CHECK_ADMINISTRATOR: Final = "check-administrator"
"""With this name, NarrowKeyPolicy changes nothing, but fails if the key may have lost its last administrator."""
ROOT_MANAGES: Final = "root-manages"
"""With this name, NarrowKeyPolicy instead lets the account's root replace the key policy."""
ADMINISTRATOR_STEPS: Final = (CHECK_ADMINISTRATOR, ROOT_MANAGES)
BY_CLOSURE: Final = "closure"
"""Marks the suspension that a closure brought. It is repeated even if the closure was cancelled (account rule A10)."""
WITH_ID: Final = " id:"
"""May follow a principal's ARN in a replayed policy, with the unique id that the ARN stood for. No ARN has a space."""
BY_ID: Final = "id:"
"""This prefix and a unique id can stand in place of the name of a user, role or group. No name has a colon."""


class Revocation(StrEnum):
    """The kinds of revocation. Each comment gives the command's `target`, `name` and `value`."""

    DISABLE_KEY = "DisableKey"  # key id
    SCHEDULE_KEY_DELETION = "ScheduleKeyDeletion"  # key id; `time` is the deletion date
    CANCEL_KEY_DELETION = "CancelKeyDeletion"  # key id
    DELETE_KEY_MATERIAL = "DeleteKeyMaterial"  # key id, material id or - for the first, `ROTATED_TO` or None
    EXPIRE_KEY_MATERIAL = "ExpireKeyMaterial"  # key id, material id or - for the first; `time` is the expiry
    DISABLE_KEY_MATERIAL = "DisableKeyMaterial"  # key id, material id, `BY_OPERATOR` or None
    REVOKE_GRANT = "RevokeGrant"  # key id, grant id
    SET_TAG = "SetTag"  # key id, tag key, tag value or None
    SET_ALIAS = "SetAlias"  # alias, -, key id or None
    SET_ORGANISATION = "SetOrganisation"  # account, path, organisation's id or None
    NARROW_KEY_POLICY = "NarrowKeyPolicy"  # key id, -, policy
    NARROW_USER_POLICY = "NarrowUserPolicy"  # user, policy name, policy or None
    NARROW_ROLE_POLICY = "NarrowRolePolicy"  # role, policy name, policy or None
    NARROW_TRUST_POLICY = "NarrowTrustPolicy"  # role, -, policy
    DELETE_USER = "DeleteUser"  # user, -, the unique id of a later user with that name, which is kept
    DELETE_ROLE = "DeleteRole"  # role, -, the unique id of a later role with that name, which is kept
    SUSPEND_ACCESS_KEY = "SuspendAccessKey"  # a user's access key id
    DEACTIVATE_ACCESS_KEY = "DeactivateAccessKey"  # any access key id
    NARROW_ISSUER = "NarrowIssuer"  # URL, its keys' SHA-256 or `discovery_digest`, its audiences; newline-separated
    DEREGISTER_ISSUER = "DeregisterIssuer"  # URL
    NARROW_PROVIDER = "NarrowProvider"  # issuer's URL, -, the newline-separated client ids to keep, or None to delete
    SET_PROVIDER_TAG = "SetProviderTag"  # issuer's URL, tag key, tag value or None
    REMOVE_CLIENT_ID = "RemoveClientId"  # issuer's URL, client id
    REPLACE_AUTHORITIES = "ReplaceAuthorities"
    REMOVE_LINK = "RemoveLink"  # region
    REMOVE_LINK_ACCOUNT = "RemoveLinkAccount"  # region, account
    DROP_REPLICA = "DropReplica"  # key id, region, drop id if it has one
    NARROW_GROUP_POLICY = "NarrowGroupPolicy"  # group, policy name, policy or None
    NARROW_MANAGED_POLICY = "NarrowManagedPolicy"  # policy ARN, -, the last default version's document
    DELETE_POLICY = "DeletePolicy"  # policy ARN
    DELETE_POLICY_VERSION = "DeletePolicyVersion"  # policy ARN, version id
    # A holder is `user/NAME`, `role/NAME` or `group/NAME`.
    DETACH_POLICY = "DetachPolicy"  # holder, policy ARN
    COPY_POLICY_DENIALS = "CopyPolicyDenials"  # holder, policy ARN, its document or None for the stored one
    LEAVE_GROUP = "LeaveGroup"  # holder, group
    COPY_GROUP_DENIALS = "CopyGroupDenials"  # holder, group
    SET_BOUNDARY = "SetBoundary"  # holder, policy ARN, its document in case the backup lacks the policy
    SET_IAM_TAG = "SetIamTag"  # holder or policy ARN, tag key, tag value or None
    RENAME_USER = "RenameUser"  # holder, new name or -, new path or None
    LIMIT_SESSIONS = "LimitSessions"  # holder; `time` is the longest session, in seconds
    SUSPEND_ACCOUNT = "SuspendAccount"  # account, `BY_CLOSURE` or -; `time` is the suspension's start
    CLOSE_ACCOUNT = "CloseAccount"  # account, -, its name if the backup may lack that; `time` is the erasure's date
    CANCEL_CLOSURE = "CancelClosure"  # account
    POSTPONE_DELETIONS = "PostponeDeletions"  # account; `time` is the length of all its ended suspensions, in seconds
    EXTEND_GUARDRAIL = "ExtendGuardrail"  # -, -, policy
    UNBIND_OPERATOR = "UnbindOperator"  # binding
    NARROW_BINDING = "NarrowBinding"  # binding, -, `terms_text` of its successor; `time` is that one's `accounts_max`
    REVOKE_PERSON = "RevokePerson"  # issuer's URL, subject
    DECLARE_THEFT = "DeclareTheft"  # -, the stolen node or -; `time` is the declaration's
    LOCK_OUT = "LockOut"  # `time` is the lock-out's
    DISABLE_TRUST_ANCHOR = "DisableTrustAnchor"  # anchor's id
    DELETE_TRUST_ANCHOR = "DeleteTrustAnchor"  # anchor's id
    NARROW_TRUST_ANCHOR = "NarrowTrustAnchor"  # anchor's id, -, the newline-separated keys of the CAs to keep
    REQUIRE_CRL = "RequireCrl"  # anchor's id, CRL's id, `Revocations.digest`
    DISABLE_PROFILE = "DisableProfile"  # profile's id
    DELETE_PROFILE = "DeleteProfile"  # profile's id
    NARROW_PROFILE_ROLES = "NarrowProfileRoles"  # profile's id, -, the newline-separated ARNs of the roles to keep
    LIMIT_PROFILE_SESSIONS = "LimitProfileSessions"  # profile's id; `time` is the longest session, in seconds
    REFUSE_SESSION_NAMES = "RefuseSessionNames"  # profile's id
    LIMIT_PROFILE_POLICIES = "LimitProfilePolicies"  # profile's id, -, one line of policy ARNs and the session policy
    SET_CERTIFICATE_TAG = "SetCertificateTag"  # `trust-anchor/ID`, `profile/ID` or `crl/ID`, tag key, tag value or None


ACCOUNT_KINDS: Final = (
    Revocation.SUSPEND_ACCOUNT,
    Revocation.CLOSE_ACCOUNT,
    Revocation.CANCEL_CLOSURE,
    Revocation.POSTPONE_DELETIONS,
    Revocation.EXTEND_GUARDRAIL,
)
OPERATOR_KINDS: Final = (Revocation.UNBIND_OPERATOR, Revocation.NARROW_BINDING, Revocation.REVOKE_PERSON)
CERTIFICATE_KINDS: Final = (
    Revocation.DISABLE_TRUST_ANCHOR,
    Revocation.DELETE_TRUST_ANCHOR,
    Revocation.NARROW_TRUST_ANCHOR,
    Revocation.REQUIRE_CRL,
    Revocation.DISABLE_PROFILE,
    Revocation.DELETE_PROFILE,
    Revocation.NARROW_PROFILE_ROLES,
    Revocation.LIMIT_PROFILE_SESSIONS,
    Revocation.REFUSE_SESSION_NAMES,
    Revocation.LIMIT_PROFILE_POLICIES,
    Revocation.SET_CERTIFICATE_TAG,
)
_LATER_KINDS: Final = {
    Revocation.DROP_REPLICA: features.REPLICA_DROP_REPLAY.since,
    **dict.fromkeys(ACCOUNT_KINDS, features.ACCOUNTS.since),
    **dict.fromkeys(OPERATOR_KINDS, features.OPERATOR_LOGINS.since),
    **dict.fromkeys(CERTIFICATE_KINDS, features.CERTIFICATE_LOGINS.since),
    Revocation.DISABLE_KEY_MATERIAL: features.DISABLED_MATERIAL.since,
    **dict.fromkeys((Revocation.DECLARE_THEFT, Revocation.LOCK_OUT), features.THEFTS.since),
}
NOUNS: Final = {
    Revocation.NARROW_USER_POLICY: "user",
    Revocation.DELETE_USER: "user",
    Revocation.NARROW_ROLE_POLICY: "role",
    Revocation.NARROW_TRUST_POLICY: "role",
    Revocation.DELETE_ROLE: "role",
    Revocation.NARROW_GROUP_POLICY: "group",
}
"""The kinds of revocation whose target is a bare name, and the kind of resource that has the name."""


class ReplayRevocation(Body, frozen=True, tag=210):
    """An operator repeats a revocation in any account, while the region's restore isn't confirmed."""

    since: ClassVar[int] = features.REVOCATION_REPLAY.since

    kind: Revocation
    account: str  # The account of the alias, user, role, trust anchor or profile.
    target: str
    name: str
    value: str | None
    time: int  # Unix seconds.
    event_id: str  # The event id of the audit record that is replayed.
    narrowed: str = ""  # The policy to store, as the proposer computed it from `value`. Empty deletes it.
    replaces: bytes = b""  # SHA-256 of the policy that the proposer narrowed.
    rebinds: Annotated[bool, Since(4)] = False  # Even an unchanged text is stored, if its ARNs mean others now.

    @property
    def values_since(self) -> int:
        return _LATER_KINDS.get(self.kind, features.REVOCATION_REPLAY.since)


DECLARATIONS: Final = (
    write(
        ReplayRevocation,
        operator_operation(
            "ReplayRevocation",
            "Repeats a revocation in any account, until a restore is confirmed.",
            custody=True,
            scopes=(),
            shown=("Changed", "Resource"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={
            "kind": lambda body: body.kind,
            "account": lambda body: body.account,
            "target": lambda body: body.target,
            "name": lambda body: body.name,
            "value": lambda body: body.value,
            "time": lambda body: body.time,
            "event_id": lambda body: body.event_id,
            "dry_run": request_only,
        },
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.REVOKES, has_steps=True),
    ),
)
