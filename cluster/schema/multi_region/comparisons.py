"""Records whether this region has checked its multi-Region keys against the copies in each linked region.

While two regions are out of contact, the other region may promote its replica keys to primaries and rotate them. So
until the keys are compared again, this region may unknowingly lack key material.

A comparison is valid only during the Raft term in which it was made. So after an outage of this whole region, the first
election invalidates it before any node serves. The leader also invalidates it when the link fails, and when the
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
    """An internal Raft command that records that this region has compared its multi-Region keys with `peer_region`'s.

    The comparison shows that this region has missed no key rotation there. It is valid only during the Raft term
    `term`. If the regions lose contact, the leader invalidates it by sending this command with a `term` of 0.
    """

    since: ClassVar[int] = features.FAILBACK.since

    peer_region: str
    term: Term


def is_compared(state: StateReader, region: str, term: Term) -> bool:
    return load(state, Table.COMPARISONS, link_row(region), ComparisonRecord) == ComparisonRecord(term)


def uncompared_regions(state: StateReader, account: str, term: Term) -> list[str]:
    """Returns the linked regions that may have rotated the account's multi-Region keys without this region's knowledge.

    A region is included if the link to it is inactive. A region is also included if a comparison of the two regions'
    keys is outstanding. That comparison must be repeated in each Raft `term`, and after each loss of contact.
    """
    if region_version(state) < features.FAILBACK.since:
        return []
    links = (link for link in load_links(state) if link.carries(account))
    return [
        one.region for one in links if one.state is not LinkState.ACTIVE or not is_compared(state, one.region, term)
    ]


DECLARATIONS: Final = (unaudited_internal(NoteComparison, grows=False, cost=size_only),)
