"""Choosing the target of a leadership transfer."""

from types import SimpleNamespace
from typing import cast

from keycluster.cluster.leases.successor import best_successor
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import Instant, NodeId

NOW = Instant(10**12)
E = RaftConfig().election_ns


def leader_with(progress: dict[str, tuple[int, int | None]], *, learners: str = "") -> RaftCore:
    """Returns a core in which n1 leads. `progress` has each other member's log position and last contact time."""
    voters = tuple(sorted(NodeId(node) for node in {"n1", *progress} - set(learners.split())))
    core = SimpleNamespace(
        leader=NodeId("n1"),
        config=RaftConfig(),
        membership=Membership(voters=voters, learners=tuple(map(NodeId, learners.split()))),
        progress={
            NodeId(node): SimpleNamespace(match=match, heard_at=heard_at)
            for node, (match, heard_at) in progress.items()
        },
    )
    return cast(RaftCore, core)


def test_the_longest_log_succeeds() -> None:
    """It needs no more entries before it can take over."""
    assert best_successor(leader_with({"n2": (8, NOW), "n3": (7, NOW)}), NOW) == "n2"


def test_a_dead_voter_is_not_chosen() -> None:
    """In an idle region, a dead voter's log is as long as the others'. Choosing it would leave no leader."""
    assert best_successor(leader_with({"n2": (7, NOW), "n3": (7, NOW - E - 1)}), NOW) == "n2"
    assert best_successor(leader_with({"n2": (7, None), "n3": (7, NOW - E - 1)}), NOW) is None


def test_a_learner_is_not_chosen() -> None:
    """It can't lead."""
    assert best_successor(leader_with({"n2": (9, NOW), "n3": (8, NOW)}, learners="n2"), NOW) == "n3"


def test_a_lone_voter_has_no_successor() -> None:
    """A region of one node."""
    assert best_successor(leader_with({}), NOW) is None
