"""A node's directory of members, and how long the leader waits for unresponsive members."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster.cluster.consensus.peer_messages import Introduced, Introduction
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.schema.region.members import MemberState
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.types import SECOND, Instant, LogIndex, NodeId
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.upkeep.consensus.peers import Peer
from keycluster.node.kms.upkeep.membership.actor import ARRIVES_NS, CATCHES_UP_NS, is_awaited
from keycluster.node.kms.upkeep.membership.bootstrap import NO_MEMBERSHIP
from keycluster.node.kms.upkeep.membership.late_removals import REMOVAL_LATE_NS, LateRemovals
from keycluster.node.kms.upkeep.membership.peer_directory import PeerDirectory
from tests.support.node.kms.region_on_disk import RegionOnDisk

INTRODUCED = Peer(NodeId("n2"), b"key 2", "h2:1")


def names(directory: PeerDirectory) -> str:
    return " ".join(f"{name}@{peer.address}" for name, peer in sorted(directory.peers().items()))


def told(applied: LogIndex, *members: str) -> Introduction:
    """Returns an introduction of `name@address` entries from a member that has applied this index."""
    parts = [member.split("@") for member in members]
    return Introduction(
        applied, tuple(Introduced(NodeId(name), f"key of {name}".encode(), address) for name, address in parts)
    )


@pytest.fixture
def region(tmp_path: Path) -> Iterator[RegionOnDisk]:
    region = RegionOnDisk(tmp_path)
    region.change_member("n1", peer_address="h1:1")
    yield region
    region.close()


def directory_of(region: RegionOnDisk) -> PeerDirectory:
    """Node n3's, which has applied that n1 is a member."""
    return PeerDirectory(node=NodeId("n3"), view=region.view, introduced=[INTRODUCED], may_serve=lambda: True)


def test_member_that_lags_hears_those_that_it_does_not_know(region: RegionOnDisk) -> None:
    """The current leader may have joined or moved while this member was down, so the newest state wins."""
    directory, applied = directory_of(region), region.view.applied_index
    assert names(directory) == "n1@h1:1"
    directory.be_told(told(LogIndex(applied + 9), "n1@h1:2", "n3@h3:1", "n4@h4:1"))
    assert names(directory) == "n1@h1:2 n4@h4:1"
    directory.be_told(told(LogIndex(applied + 8), "n5@h5:1"))
    assert names(directory) == "n1@h1:2 n4@h4:1"


def test_member_that_does_not_lag_goes_by_its_own_state(region: RegionOnDisk) -> None:
    """Introductions from lagging members are ignored, and earlier ones expire once this member has caught up."""
    directory, applied = directory_of(region), region.view.applied_index
    directory.be_told(told(applied, "n4@h4:1"))
    assert names(directory) == "n1@h1:1"
    directory.be_told(told(LogIndex(applied + 1), "n4@h4:1"))
    assert names(directory) == "n4@h4:1"
    region.change_member("n1", peer_address="h1:9")
    directory.forget()
    assert names(directory) == "n1@h1:9"


def test_node_without_a_state_hears_those_that_it_is_told_of(tmp_path: Path) -> None:
    """They supersede the members named in its admission, whose leader may have changed since."""
    keys = Keyring("us-east-1", {1: bytes(32)}, 1).state_keys(1)
    state = StateStore.create(real_environment().disk, tmp_path / "state", keys, membership=NO_MEMBERSHIP)
    directory = PeerDirectory(node=NodeId("n1"), view=state.view, introduced=[INTRODUCED], may_serve=lambda: True)
    assert names(directory) == "n2@h2:1"
    directory.be_told(told(LogIndex(3), "n2@h2:2", "n3@h3:1"))
    assert names(directory) == "n2@h2:2 n3@h3:1"
    state.close()


def test_members_that_were_removed_are_not_introduced(region: RegionOnDisk) -> None:
    """All others are, by the state that says so."""
    directory = directory_of(region)
    assert [member.node for member in directory.introduction().members] == ["n1"]
    region.change_member("n1", state=MemberState.REMOVED)
    assert directory.introduction().members == ()
    assert directory.introduction().applied == region.view.applied_index


def nodes(names: str) -> frozenset[NodeId]:
    return frozenset(map(NodeId, names.split()))


@pytest.mark.parametrize(
    ("known", "admitted", "heard", "awaited"),
    [
        (1, 1, None, True),  # It starts.
        (ARRIVES_NS, ARRIVES_NS, None, False),  # It never came,
        (1, ARRIVES_NS, None, True),  # or did, and the leader is new.
        (CATCHES_UP_NS - 1, CATCHES_UP_NS - 1, ARRIVES_NS - 1, True),  # A pause isn't the end,
        (CATCHES_UP_NS - 1, CATCHES_UP_NS - 1, ARRIVES_NS, False),  # a long one is.
        (1, CATCHES_UP_NS, 1, False),  # It doesn't catch up, whoever leads,
        (CATCHES_UP_NS, 0, 1, False),  # and though cluster time stands still.
    ],
)
def test_newcomer_is_awaited_for_a_while(known: int, admitted: int, heard: int | None, *, awaited: bool) -> None:
    """A newcomer that never arrives or catches up must not block another node's removal indefinitely."""
    assert is_awaited(known_ns=known, admitted_ns_ago=admitted, heard_ns_ago=heard) is awaited


@pytest.mark.parametrize(
    ("unready", "what"),
    [
        ("", "waiting for replacement voters"),
        ("n3 n9 n4", "waiting for n3, n4, n9 to respond and catch up, or for replacement voters"),
    ],
)
def test_late_removal_is_told_with_what_it_waits_for(unready: str, what: str) -> None:
    """The warning is delayed, because leases must expire and leadership must be transferred first."""
    removals, begun = LateRemovals(), Instant(7 * SECOND)

    def warning(leaving: str, after_ns: int) -> str | None:
        removals.look(nodes(leaving), unready=nodes(unready), now=Instant(begun + after_ns))
        return removals.warning

    assert warning("n1", 0) is None
    told = warning("n1", REMOVAL_LATE_NS)
    assert told is not None
    assert told.startswith(f"removal is delayed for n1: {what}")
    assert warning("", REMOVAL_LATE_NS) is None
