"""The rows, commands and operations that track where deleted keys may remain (account rule A7). From version 8 on.

A *former place* once had the region's keys, and is out of its reach: a machine that has left, an earlier archive, or
the HSMs of a deleted key store. Only an operator can say that it was wiped. Its row outlives restores.
"""

from collections.abc import Iterator
from enum import StrEnum
from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    no_details,
    read,
    size_only,
    unaudited_internal,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import SCAN_ROWS, Record, StateReader, Table, decode_record, load
from keycluster.cluster.schema.region.archive import load_archive, region_prefix
from keycluster.cluster.schema.region.members import member_row
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex, NodeId


class PlaceKind(StrEnum):
    REMOVED_NODE = "removed-node"
    """Removed by an operator, or dropped by `region recover`."""
    REPLACED_NODE = "replaced-node"
    """A member in the backup from which the region was restored."""
    LOST_HISTORY = "lost-history"
    """Any node, archive or key store that the region got in writes which it has lost, or had before version 8."""
    ARCHIVE = "former-archive"
    CHANGED_ARCHIVE = "changed-archive"
    """Any other server or disk that had the archive's name, before the region found its objects missing or changed."""
    KEY_STORE = "former-key-store"
    """A custom key store that was deleted or given up, and whose HSMs may have keys of the account."""


class FormerPlaceRecord(Record, frozen=True):
    name: str  # A node's id, followed by `@` and a log index once a restore has freed it. Other names have a colon.
    kind: PlaceKind
    detail: str = ""  # A node's peer address, an archive's place, or a key store's HSM cluster.
    left: ClusterTime = ClusterTime(0)  # 0 if it isn't known.
    account: AccountId | None = None  # Set if it had only this account's keys.
    wiped: ClusterTime | None = None  # The time of ConfirmWipe.
    wiped_by: str = ""  # The id of that operator's access key.


class IndexRecord(Record, frozen=True):
    """A row of `Table.SCRUBS` or `Table.FORMER_TIMELINES`."""

    index: LogIndex


def archive_name(region: RegionRecord, place: str) -> str:
    """It names only the region's own directory. An operator deletes that, and other regions may share the place."""
    return f"archive:{place.removesuffix('/')}/{region_prefix(region.region, region.region_id)}"


def key_store_name(store_id: str) -> str:
    return f"key-store:{store_id}"


def load_former_place(state: StateReader, name: str) -> FormerPlaceRecord | None:
    return load(state, Table.FORMER_PLACES, name.encode(), FormerPlaceRecord)


def load_former_places(state: StateReader, *, after: str | None = None) -> Iterator[FormerPlaceRecord]:
    """Yields them in order of name."""
    row = None if after is None else after.encode()
    while rows := state.scan(Table.FORMER_PLACES, after=row, limit=SCAN_ROWS):
        yield from (decode_record(stored, FormerPlaceRecord) for _, stored in rows)
        row = rows[-1][0]


def is_in_use(state: StateReader, place: FormerPlaceRecord) -> bool:
    """Whether the region archives there again, as most do after a restore. It can then list the place itself."""
    archive = load_archive(state) if place.kind is PlaceKind.ARCHIVE else None
    return archive is not None and archive.place == place.detail


def scrubbed_index(state: StateReader, node: NodeId) -> LogIndex:
    """Returns the index up to which the member has reported that deleted keys have left no trace in its files."""
    record = load(state, Table.SCRUBS, member_row(node), IndexRecord)
    return LogIndex(0) if record is None else record.index


def shared_index(state: StateReader, timeline: str) -> LogIndex:
    """Returns the last index that the region is known to share with a timeline that it has left, or else 0."""
    record = load(state, Table.FORMER_TIMELINES, timeline.encode(), IndexRecord)
    return LogIndex(0) if record is None else record.index


class ReportScrub(Body, frozen=True, tag=187):
    """Internal: no file of this member has a trace of the keys that were deleted up to `index`."""

    since: ClassVar[int] = features.ERASURE_EVIDENCE.since
    is_deferrable: ClassVar[bool] = True

    node: NodeId
    index: LogIndex


class ConfirmWipe(Body, frozen=True, tag=188):
    """An operator attests that a former place has none of the region's keys any more."""

    since: ClassVar[int] = features.ERASURE_EVIDENCE.since

    name: str


DECLARATIONS: Final = (
    read(
        operator_operation(
            "ListFormerPlaces",
            "Lists the former nodes, archives and key stores, which may still have deleted keys (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
    # It gives no access and destroys no key. But customers rely on the evidence, so the scope `daily` lacks it.
    write(
        ConfirmWipe,
        operator_operation(
            "ConfirmWipe",
            "Attests that a former node, archive or key store was wiped, for the evidence of accounts' erasures.",
            custody=False,
            scopes=(),
            shown=(),
            is_daily=False,
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"name": lambda body: body.name},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice="the place is listed again: confirm its wipe"),
    ),
    unaudited_internal(ReportScrub, grows=False, cost=size_only),
)
