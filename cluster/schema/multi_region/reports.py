"""The reports in which regions tell each other a multi-Region key's state, and the Raft command that applies them."""

from typing import Annotated, ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.declaration import AfterRestore, Effect, audited_internal, no_details, size_only
from keycluster.cluster.schema.keys.records import ForeignCall, KeyConfig, Refusal, ReplicaOffer, RotationType
from keycluster.cluster.schema.multi_region.roster import Roster
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex
from keycluster.cluster.versions import Since


class KeyReport(Part, frozen=True):
    """A message in which one region describes its copy of a multi-Region key to another region."""

    lineage: bytes
    spec: str
    usage: str
    origin: str
    public_key: bytes
    config: KeyConfig
    clock: int
    is_complete: bool
    ready: bytes
    offer: ReplicaOffer | None
    roster: Annotated[Roster | None, Since(4)] = None  # None from a region of version 3, which also ignores it.
    is_pending_deletion: Annotated[bool, Since(5)] = False  # Always false from a region of an earlier version.

    def shares_with(self, region: str, region_id: str) -> bool:
        """Whether the report's sender shares the key's material with the region that has this name and id."""
        return region in self.config.members if self.roster is None else self.roster.entry(region).admits(region_id)


class SharedMaterial(Part, frozen=True):
    """One version of a multi-Region key's material, as received from another region."""

    id: bytes
    secret: bytes  # Wrapped to the receiver on a link, and a key token in a command. Empty for imported material.
    created: ClusterTime
    rotation: RotationType

    @override
    def __repr__(self) -> str:
        return f"SharedMaterial(id={self.id.hex()})"


class ReceiveKeyReport(Body, frozen=True, tag=237):
    """An internal Raft command that merges another region's state of a multi-Region key into this region's copy."""

    since: ClassVar[int] = features.MULTI_REGION_KEYS.since

    region: str
    account: AccountId
    key_id: KeyId
    report: KeyReport | None  # None if the region has no related key, or has refused the request.
    materials: tuple[SharedMaterial, ...]
    lacks_more: bool  # Whether the region has materials that are neither in the key nor in this command.
    refusal: Refusal | None
    acknowledges: LogIndex  # For a response, `KeyUpdateRecord.index` when the request was built. Otherwise 0.
    region_id: Annotated[str, Since(4)] = ""  # This and `incarnation` are the link's peer that sent the message.
    incarnation: Annotated[int, Since(4)] = 0


class KeyEvent(Part, frozen=True):
    """Describes, for the audit trail, a change that another region's message has made to a multi-Region key.

    It is the result of the command `ReceiveKeyReport`.
    """

    name: str
    primary: str  # The region of the primary, afterwards.
    call: ForeignCall | None = None
    refusal: Refusal | None = None
    regions: Annotated[tuple[str, ...], Since(4)] = ()  # Those that were dropped or readmitted.
    drop_ids: Annotated[tuple[int, ...], Since(4)] = ()  # One for each dropped region (`Roster.expelled`).


DECLARATIONS: Final = (
    # Most reports only acknowledge, and get no audit record. A response may name another event.
    audited_internal(
        ReceiveKeyReport,
        grows=False,
        cost=size_only,
        custody=False,
        event="SynchronizeMultiRegionKey",
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
)
