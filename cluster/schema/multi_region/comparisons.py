"""Whether the region has compared its multi-Region keys with each linked region since they were last apart.

Meanwhile the other region may have promoted its replicas and rotated them. A comparison counts only in the Raft term of
the leader that made it. So it ends with every restart of this region, before any node serves again, and needs no write.
The leader ends it when the link fails, and right after a pause of its own.
"""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import size_only, unaudited_internal
from keycluster.cluster.schema.multi_region.links import LinkState, link_row, load_links
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.types import Term


class ComparisonRecord(Record, frozen=True):
    term: Term


class NoteComparison(Body, frozen=True, tag=227):
    """Internal: the leader of `term` has compared all keys with a region or, with the term 0, has lost contact."""

    since: ClassVar[int] = features.FAILBACK.since

    peer_region: str
    term: Term


def is_compared(state: StateReader, region: str, term: Term) -> bool:
    return load(state, Table.COMPARISONS, link_row(region), ComparisonRecord) == ComparisonRecord(term)


def uncompared_regions(state: StateReader, account: str, term: Term) -> list[str]:
    """Returns the linked regions that may have material for the account of which this one hasn't even heard."""
    if region_version(state) < features.FAILBACK.since:
        return []
    links = (link for link in load_links(state) if link.carries(account))
    return [
        one.region for one in links if one.state is not LinkState.ACTIVE or not is_compared(state, one.region, term)
    ]


DECLARATIONS: Final = (unaudited_internal(NoteComparison, grows=False, cost=size_only),)
