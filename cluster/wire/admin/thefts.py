"""Requests and responses for the recovery from a theft (docs/internals/decisions/thefts.md)."""

from enum import StrEnum
from typing import Annotated, Final

from keycluster.cluster.wire.admin.fields import AccountText
from keycluster.cluster.wire.constraints import Length, OneOf, Pattern
from keycluster.cluster.wire.custody import Claim
from keycluster.cluster.wire.shape import Shape, UnixSeconds

ACCEPTANCES_MAX: Final = 1_000
BULK_ACCOUNTS_MAX: Final = 1_000


class TheftItemKind(StrEnum):
    """The kinds of work that a theft leaves, in the order in which they are listed. Each comment gives the subject."""

    REGION_KEYS = "region-keys"  # none: a stolen node is still a member, or the domain key or the CAs aren't replaced
    LOCK_OUT = "lock-out"  # none
    LINK = "link"  # the other region's name
    CUSTODY_REVIEW = "custody-review"  # none
    TRAIL_REVIEW = "trail-review"  # none: only an acceptance ends it
    ACCESS_KEY = "access-key"  # the id of a root's or a user's exposed access key
    ROOT = "root"  # an account whose root has lost its access keys in a lock-out
    KEY_STORE = "key-store"  # the id of a custom key store whose password is exposed
    ROTATION = "rotation"  # the id of a key that encrypts with exposed material, and that this region can rotate
    REPLACEMENT = "replacement"  # the same for a key pair, an HMAC key, imported material or a replica
    MATERIAL = "material"  # the id of a key with exposed material that isn't current
    PUBLIC_KEY = "public-key"  # the id of an exposed key pair: only an acceptance ends it
    REPLICA = "replica"  # the id of a key whose exposed material other regions have: only an acceptance ends it


class TheftItemStatus(StrEnum):
    OPEN = "open"
    ACCEPTED = "accepted"
    DONE = "done"  # Only disabled material is listed once it is done.


class BulkChange(StrEnum):
    REPLACE_ROOTS = "replace-roots"
    DISABLE_MATERIAL = "disable-material"
    ENABLE_MATERIAL = "enable-material"


ItemKindText = Annotated[str, OneOf(*(kind.value for kind in TheftItemKind))]
ExposedKeyId = Annotated[str, Length(1, 64)]
ItemMarker = Annotated[bytes, Length(1, 256)]


class Theft(Shape, frozen=True, kw_only=True):
    number: int
    declared: UnixSeconds
    declared_by: str
    node_id: str | None = None
    """Absent unless a node was stolen."""
    locked_out: UnixSeconds | None = None
    """The time of the lock-out that has ended the thief's credentials."""
    contained: UnixSeconds | None = None
    """Material that is generated after this time isn't exposed."""
    obstacles: tuple[str, ...] = ()
    """The steps that ContainTheft waits for, besides the review."""
    review: str
    """Identifies the custody changes so far, for ContainTheft. Get it before you read them with DescribeCustody."""


class DeclareTheftRequest(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class DeclareTheftResponse(Shape, frozen=True, kw_only=True):
    number: int


class DescribeTheftRequest(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class DescribeTheftResponse(Shape, frozen=True, kw_only=True):
    theft: Theft | None = None
    """The latest one, which includes all that earlier ones have exposed."""
    undeclared_nodes: tuple[str, ...] = ()
    """The nodes that were removed as stolen before region version 8, if no theft has been declared since."""


class LockOutRequest(Shape, frozen=True, kw_only=True):
    """Has no fields. A caller who has signed on loses their session too, and starts a new one.

    A caller's permanent key is the only credential that stays, so it must be newer than the theft: create one with
    `create_access_key(operator=True)`, store it, and make this call with it.
    """


class LockOutResponse(Shape, frozen=True, kw_only=True):
    is_final: bool
    """False while a stolen node is a member, and so gets new credentials too. Repeat the call once it is removed."""


class ContainTheftRequest(Shape, frozen=True, kw_only=True):
    review: Annotated[str, Pattern(r"^[0-9a-f]{12}$")]
    """`Theft.review`. It confirms that no custody change of the thief's is still in force."""


class ContainTheftResponse(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class TheftItem(Shape, frozen=True, kw_only=True):
    kind: str
    """A `TheftItemKind`."""
    subject: str | None = None
    account: str | None = None
    status: str
    """A `TheftItemStatus`."""
    advice: str | None = None
    """Advice on how to deal with the item."""
    principal: str | None = None
    """The ARN to which an access key belongs."""
    key_material_id: str | None = None
    last_used: UnixSeconds | None = None
    """The last use of the material, or of a user's access key."""
    is_recently_used: bool | None = None
    """Whether disabling the material needs `includes_recently_used`."""
    is_disabled_by_operator: bool | None = None
    replica_regions: tuple[str, ...] = ()
    """The other regions that have the material. It must be disabled in each."""


class ListTheftItemsRequest(Shape, frozen=True, kw_only=True):
    account: AccountText | None = None
    """Leaves out the items of other accounts, and the region's own."""
    kinds: Annotated[tuple[ItemKindText, ...], Length(1, len(TheftItemKind))] | None = None
    includes_done: bool | None = None
    marker: ItemMarker | None = None
    """The previous response's `next_marker`."""


class ListTheftItemsResponse(Shape, frozen=True, kw_only=True):
    """A page may be empty although further pages aren't."""

    declared: UnixSeconds | None = None
    """Absent if the region has had no theft."""
    items: tuple[TheftItem, ...]
    next_marker: bytes | None = None


class ListOwnTheftItemsRequest(Shape, frozen=True, kw_only=True):
    kinds: Annotated[tuple[ItemKindText, ...], Length(1, len(TheftItemKind))] | None = None
    includes_done: bool | None = None
    marker: ItemMarker | None = None
    """The previous response's `next_marker`."""


class ListOwnTheftItemsResponse(ListTheftItemsResponse, frozen=True, kw_only=True):
    """A page may be empty although further pages aren't."""


class AcceptTheftItemsRequest(Shape, frozen=True, kw_only=True):
    kinds: Annotated[tuple[ItemKindText, ...], Length(1, len(TheftItemKind))]
    subjects: Annotated[tuple[Annotated[str, Length(1, 128)], ...], Length(1, ACCEPTANCES_MAX)] | None = None
    """Items' subjects or accounts. Without it, all items of these kinds are accepted."""


class AcceptTheftItemsResponse(Shape, frozen=True, kw_only=True):
    """Has no fields."""


class PermitBulkChangeRequest(Shape, frozen=True, kw_only=True):
    change: Annotated[str, OneOf(*(change.value for change in BulkChange))]
    accounts: Annotated[tuple[AccountText, ...], Length(1, BULK_ACCOUNTS_MAX)] | None = None
    """The default is all accounts."""
    includes_recently_used: bool | None = None
    """Whether material that was used lately may be disabled."""
    claim: Claim | None = None


class PermitBulkChangeResponse(Shape, frozen=True, kw_only=True):
    """For an hour, the caller may make the change's calls with the same claim. A later permit ends this one."""


class ReplaceRootKeyRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    claim: Claim | None = None


class ReplaceRootKeyResponse(Shape, frozen=True, kw_only=True):
    access_key_id: str
    secret_access_key: str
    account: str


class RotateExposedKeyRequest(Shape, frozen=True, kw_only=True):
    key_id: ExposedKeyId
    """The key's id, in any account."""


class RotateExposedKeyResponse(Shape, frozen=True, kw_only=True):
    is_waiting: bool
    """Whether the new material encrypts only once the archive and the key's replicas have it."""


class DisableExposedMaterialRequest(Shape, frozen=True, kw_only=True):
    key_id: ExposedKeyId
    """The key's id, in any account."""
    claim: Claim | None = None


class DisableExposedMaterialResponse(Shape, frozen=True, kw_only=True):
    key_material_ids: tuple[str, ...]
    """The materials that this call has changed."""


class EnableExposedMaterialRequest(Shape, frozen=True, kw_only=True):
    key_id: ExposedKeyId
    """The key's id, in any account."""
    claim: Claim | None = None


class EnableExposedMaterialResponse(Shape, frozen=True, kw_only=True):
    key_material_ids: tuple[str, ...]
    """The materials that this call has changed."""
