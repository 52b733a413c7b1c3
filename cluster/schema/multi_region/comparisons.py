"""Records whether this region has compared its multi-Region keys with each linked region since they lost contact.

While they were out of contact, the other region may have promoted its replicas and rotated them. Until the comparison,
this region may therefore lack key material without knowing it.

A recorded comparison is valid only in the Raft term of the leader that made it. So a restart of this region invalidates
it without a write, before any node serves again. The leader also invalidates it when the link fails, and when the
leader's process resumes from a pause.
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
    """An internal Raft command that records that the multi-Region keys were compared with a linked region's copies.

    `term` is the Raft term of the leader that compared them all. A `term` of 0 instead records that contact with the
    linked region was lost, which invalidates the last comparison.
    """

    since: ClassVar[int] = features.FAILBACK.since

    peer_region: str
    term: Term


def is_compared(state: StateReader, region: str, term: Term) -> bool:
    return load(state, Table.COMPARISONS, link_row(region), ComparisonRecord) == ComparisonRecord(term)


def uncompared_regions(state: StateReader, account: str, term: Term) -> list[str]:
    """Returns the linked regions that may have key material of this account which this region hasn't heard of.

    These are the regions whose link is inactive, and those with which the Raft leader of `term` hasn't compared the
    multi-Region keys since it last lost contact with them.
    """
    if region_version(state) < features.FAILBACK.since:
        return []
    links = (link for link in load_links(state) if link.carries(account))
    return [
        one.region for one in links if one.state is not LinkState.ACTIVE or not is_compared(state, one.region, term)
    ]


DECLARATIONS: Final = (unaudited_internal(NoteComparison, grows=False, cost=size_only),)
