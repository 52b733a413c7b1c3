"""Operators' requests and responses for confirming a restore, and for taking back deleted keys."""

from typing import Annotated, Final

from keycluster.cluster.wire.admin.fields import AccountText
from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

KEYS_FOUND_MAX: Final = 100
LOST_MATERIALS_MAX: Final = 500
"""More than a key gets in a century of quarterly rotations, and few enough for one command."""
MaterialId = Annotated[bytes, Length(16, 16)]
Nanoseconds = Annotated[int, Range(0, 2**63 - 1)]


class FindKeysRequest(Shape, frozen=True, kw_only=True):
    references: Annotated[tuple[Annotated[str, Length(1, 2_048)], ...], Length(0, KEYS_FOUND_MAX)]
    """Key ids, aliases, or the ARNs of either."""


class FoundKey(Shape, frozen=True, kw_only=True):
    key_id: str
    backing_key_ids: tuple[bytes, ...]
    """The ids of its materials, as ciphertexts name them. Deleted imported material isn't listed."""


class FindKeysResponse(Shape, frozen=True, kw_only=True):
    keys: tuple[FoundKey, ...]
    founded: int
    """The region's founding time in nanoseconds. It identifies the region in a backup that has no region id."""


class LostMaterial(Shape, frozen=True, kw_only=True):
    backing_key_id: MaterialId
    plaintext: Annotated[bytes, Length(1, 16_384)]
    created: Nanoseconds
    rotation: Annotated[str, OneOf("INITIAL", "AUTOMATIC", "ON_DEMAND")]
    is_disabled: bool | None = None


class LostKeyUse(Shape, frozen=True, kw_only=True):
    time: Nanoseconds
    operation: Annotated[str, Length(1, 64)]
    event_id: Annotated[bytes, Length(16, 16)]


class TakeBackKeyRequest(Shape, frozen=True, kw_only=True):
    """A key from a backup. If the region has that key, it takes only the materials that it lacks."""

    key_id: Annotated[str, Pattern(r"^[0-9a-f-]{36}$")]
    account: AccountText
    key_spec: Annotated[str, Length(1, 64)]
    key_usage: Annotated[str, Length(1, 64)]
    created: Nanoseconds
    materials: Annotated[tuple[LostMaterial, ...], Length(1, LOST_MATERIALS_MAX)]
    current: MaterialId
    """The `backing_key_id` of the material that encrypts."""
    only_materials: bool | None = None
    """Whether to fail if the key doesn't exist, because the operator hasn't reviewed its policy."""
    public_key: Annotated[bytes, Length(1, 8_192)] | None = None
    description: Annotated[str, Length(0, 8_192)] | None = None
    policy: Annotated[str, Length(1, 131_072)] | None = None
    """Absent for the default policy."""
    principal_ids: dict[str, str] | None = None
    """The unique id for each user's and role's ARN in the policy. A later one of the same name gets no access."""
    tags: dict[str, str] | None = None
    rotation_period_in_days: Annotated[int, Range(90, 2_560)] | None = None
    last_use: LostKeyUse | None = None


class TakeBackKeyResponse(Shape, frozen=True, kw_only=True):
    arn: str
    is_new: bool
    """Whether the region lacked the whole key."""
    key_material_ids: tuple[str, ...]
    """The materials that it lacked."""
    key_state: str


class DescribeRestoreRequest(Shape, frozen=True, kw_only=True):
    """Asks whether the region is waiting for a restore to be confirmed."""


class DescribeRestoreResponse(Shape, frozen=True, kw_only=True):
    region: str
    restore_time: UnixSeconds | None = None
    """The time of the restore. Absent unless the region was restored and the restore isn't confirmed."""
    backup_time: UnixSeconds | None = None
    """The time of the backup's last write. Absent if `restore_time` is, or if the backup is of region version 2."""
    public_key: bytes | None = None
    """The key that signs the audit trail's digests (PKCS #1, DER). Absent until there is one."""
    era: int = 0
    """The backup's era. Writes of a later era followed a restore or a time correction, and may have earlier dates."""
    restored_era: int = 0
    """The era of the restored region's own writes. It equals `era` before region version 4."""
    from_archive: bool = False
    """Whether the region was restored from its archive. Unlike a backup, that leaves no record in the old trail."""
    is_rollback: bool = False
    """Whether the region's nodes started from old disks, and nobody has restored it."""


class ReplayRevocationRequest(Shape, frozen=True, kw_only=True):
    """Repeats one revocation after a restore.

    `Revocation` in cluster/schema/replay/revocations.py lists the kinds, and the fields that each one uses.
    """

    kind: Annotated[str, Length(1, 64)]
    account: AccountText | None = None
    target: Annotated[str, Length(1, 2_048)] | None = None
    name: Annotated[str, Length(1, 4_096)] | None = None
    value: Annotated[str, Length(0, 65_536)] | None = None
    """Holds the largest policy, with a unique id after each principal."""
    time: Annotated[int, Range(0, 2**32 - 1)] | None = None
    """Unix seconds."""
    event_id: Annotated[str, Length(1, 64)] | None = None
    """The id of the audit record that is replayed. It is only copied into this call's audit record."""
    dry_run: bool | None = None


class ReplayRevocationResponse(Shape, frozen=True, kw_only=True):
    changed: bool
    """Whether the request revoked anything or, in a dry run, would have."""
    resource: str | None = None
    """The ARN of the key, alias, user, role or root that changed."""


class ConfirmRestoreRequest(Shape, frozen=True, kw_only=True):
    """Lets access keys from before a restore work again. It reads no audit trail, and replays nothing."""

    revocations_repeated: bool | None = None
    """Must be true. It states that everything that was revoked, disabled or cancelled since the backup has been
    repeated."""


class ConfirmRestoreResponse(Shape, frozen=True, kw_only=True):
    """Access keys from before the restore work again. Scheduled key deletions resume after 24 hours."""
