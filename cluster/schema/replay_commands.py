"""The command that repeats a revocation after a restore, with tag 210."""

from enum import StrEnum
from typing import ClassVar, Final

from keycluster.cluster.schema.command_parts import Body

SINCE: Final = 3


class Revocation(StrEnum):
    """The kinds of revocation. Each comment gives the command's `target`, `name` and `value`."""

    DISABLE_KEY = "DisableKey"  # key id
    SCHEDULE_KEY_DELETION = "ScheduleKeyDeletion"  # key id; `time` is the deletion date
    CANCEL_KEY_DELETION = "CancelKeyDeletion"  # key id
    DELETE_KEY_MATERIAL = "DeleteKeyMaterial"  # key id
    EXPIRE_KEY_MATERIAL = "ExpireKeyMaterial"  # key id; `time` is the expiry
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
    NARROW_ISSUER = "NarrowIssuer"  # URL, the SHA-256 of its keys, its audiences; both newline-separated
    DEREGISTER_ISSUER = "DeregisterIssuer"  # URL
    REPLACE_AUTHORITIES = "ReplaceAuthorities"


class ReplayRevocation(Body, frozen=True, tag=210):
    """An operator repeats a revocation in any account, while the region's restore isn't confirmed."""

    since: ClassVar[int] = SINCE

    kind: Revocation
    account: str  # The account of the alias, user or role.
    target: str
    name: str
    value: str | None
    time: int  # Unix seconds.
    event_id: str  # The event id of the audit record that is replayed.
    narrowed: str = ""  # The policy to store, as the proposer computed it from `value`. Empty deletes it.
    replaces: bytes = b""  # SHA-256 of the policy that the proposer narrowed.
