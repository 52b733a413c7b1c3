"""The region's version as the core follows it: like the membership, by the newest entry in the log."""

import pytest

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.errors import NotLeader
from keycluster.cluster.raft.messages import Entry, EntryKind, encode_version
from keycluster.cluster.types import LogIndex, Term
from tests.support.cluster.raft.harness import RaftGroup
from tests.support.cluster.raft.players import B, C, alone, append, entry


def version_entry(index: int, term: int, version: int) -> Entry:
    return Entry(Term(term), LogIndex(index), EntryKind.VERSION, encode_version(version))


def test_version_counts_as_soon_as_its_entry_is_in_the_log() -> None:
    """The version reverts if the entry is overwritten, since no quorum had it."""
    _, a = alone()
    a.receive(B, append(2, (0, 0), entry(1, 2), version_entry(2, 2, 2)))
    assert a.core.version == 2
    a.receive(C, append(3, (1, 2), entry(2, 3)))
    assert a.core.version == 1


def test_leader_raises_the_version_for_all() -> None:
    """Once, and only upwards."""
    region = RaftGroup()
    leader = region.elect("a")
    leader.core.propose_version(2, region.time)
    assert leader.core.version == 2
    with pytest.raises(InvariantBroken):
        leader.core.propose_version(2, region.time)
    leader.pump()
    region.settle()
    assert [region[node].core.version for node in "abc"] == [2, 2, 2]
    with pytest.raises(NotLeader):
        region["b"].core.propose_version(3, region.time)
