"""Operators' requests and responses for the replicas of multi-Region keys."""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length, Range
from keycluster.cluster.wire.shape import Shape


class PromoteReplicaRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The key's id, `mrk-…`, in any account."""


class PromoteReplicaResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The ARN of the new primary."""
    lost_regions: tuple[str, ...]
    """The regions of former primaries. Rotation doesn't wait for them."""
    unlinked_regions: tuple[str, ...]
    """The regions of other replicas without a link to this one. Rotation waits until they are linked or dropped."""


class DropReplicaRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The id of a primary key, `mrk-…`, in any account."""
    replica_region: Annotated[str, Length(1, 32)]


class DropReplicaResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The ARN of the primary."""
    drop_id: str | None = None
    """Lets the replay after a restore repeat this drop without undoing a later readmission."""


class ReadmitReplicaRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The key's id, `mrk-…`, in any account."""
    replica_region: Annotated[str, Length(1, 32)]
    """A linked region that still has a related key. That key keeps its own policy."""
    region_id: Annotated[str, Length(32, 32)] | None = None
    """The linked region's id. Required if the key's latest admission of that name was for another region."""


class ReadmitReplicaResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The key's ARN in this region."""


class AcceptSingleCopyRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The key's id, `mrk-…`, in any account."""


class AcceptSingleCopyResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The key's ARN."""


class ListRelatedKeysRequest(Shape, frozen=True, kw_only=True):
    related_region: Annotated[str, Length(1, 32)]
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: Annotated[str, Length(1, 64)] | None = None
    """The previous response's `next_marker`."""
    include_unlisted: bool | None = None
    """Whether to include keys that don't list the region, although it has reported a related key."""
    include_single_copies: bool | None = None
    """Whether to include keys that have lost their last related key in the region. A page may then be empty."""
    with_settings: bool | None = None
    """Whether to list all multi-Region keys, related to that region or not, and with their `settings`."""


class ReplicaSettings(Shape, frozen=True, kw_only=True):
    """The parts of a multi-Region key that two regions should have alike, besides its state."""

    aliases: tuple[str, ...]
    policy_sha256: str
    """The key policy's hash. It ignores white space between tokens, and both regions' names in ARNs."""
    materials: int
    current_material_id: str | None = None


class RelatedKeyEntry(Shape, frozen=True, kw_only=True):
    key_id: str
    account: str
    primary_region: str
    is_rotating: bool
    """Whether new material waits to become current."""
    key_state: str | None = None
    """The state of this region's key."""
    is_listed: bool | None = None
    """Whether the key's configuration lists the related region."""
    is_dropped: bool | None = None
    """Whether an operator is known to have dropped the related region."""
    may_be_outdated: bool | None = None
    """Whether this region hasn't caught up after a restore. `include_unlisted` then lists all multi-Region keys."""
    problem: str | None = None
    """If the two keys disagree, the cause and the remedy."""
    settings: ReplicaSettings | None = None
    is_single_copy: bool | None = None
    """True if the key has lost its last related key in that region, and no operator has accepted that."""


class ListRelatedKeysResponse(Shape, frozen=True, kw_only=True):
    keys: tuple[RelatedKeyEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""
