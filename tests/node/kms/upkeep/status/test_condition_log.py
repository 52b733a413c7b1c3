"""The log lines that report a node's condition to operators."""

from dataclasses import replace
from typing import Any, cast

import pytest
import structlog.testing

from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.node.kms.upkeep.consensus.interface import Consensus, MemberStatus
from keycluster.node.kms.upkeep.status.condition_log import ConditionLog

N0, N1, N2 = map(NodeId, ("n0", "n1", "n2"))
UNKNOWN = MemberStatus(
    leader=None,
    term=Term(0),
    settled_index=LogIndex(0),
    serving=False,
    cluster_time=None,
    lease_holders=(),
    warnings=(),
    versions={},
)


class Bench:
    """A condition that the test sets, and the resulting log lines."""

    def __init__(self) -> None:
        self.status_now = UNKNOWN
        self.peers: list[NodeId] = []
        self.warnings: dict[str, str] = {}
        self._log = ConditionLog(
            node=N0,
            consensus=cast(Consensus, self),
            connected=lambda: self.peers,
            warnings=lambda: self.warnings,
        )

    def status(self) -> MemberStatus:
        return self.status_now

    def logged(self, **changes: Any) -> list[tuple[str, str]]:
        """The level and text of each line, after the status has changed so."""
        self.status_now = replace(self.status_now, **changes)
        with structlog.testing.capture_logs() as lines:
            self._log.look()
            count = len(lines)
            self._log.look()  # Nothing has changed, so nothing is said.
            assert len(lines) == count
        return [(line["log_level"], line["event"]) for line in lines]


def test_changes_are_logged_once() -> None:
    """The log covers the leader, the reachable peers, and whether the node serves."""
    bench = Bench()
    assert bench.logged() == []
    bench.peers = [N1, N2]
    assert bench.logged(leader=N1, serving=True) == [
        ("info", "another node is the leader"),
        ("info", "peer connected"),
        ("info", "peer connected"),
        ("info", "this node is serving"),
    ]
    bench.peers = [N2]
    assert bench.logged(leader=N0) == [("info", "this node is the leader"), ("warning", "peer lost")]


def test_a_lapse_between_two_looks_is_logged() -> None:
    """However short it was."""
    bench = Bench()
    bench.logged(leader=N1, serving=True)
    [(level, text)] = bench.logged(lapses=1)
    assert level == "warning"
    assert "was briefly not serving" in text


@pytest.mark.parametrize(
    ("leader", "warnings", "reason"),
    [
        (None, {}, "it knows no leader"),
        (N1, {}, "it has no lease from n1"),
        (N1, {"clock": "off by +300 s"}, "off by +300 s"),
        (None, {"swap": "swaps", "disk": "is full"}, "is full"),
    ],
)
def test_a_node_that_does_not_serve_says_why(leader: NodeId | None, warnings: dict[str, str], reason: str) -> None:
    """The reason is in the same line. A warning is logged when it begins and when it clears."""
    bench = Bench()
    bench.logged(leader=N1, serving=True)
    bench.warnings = warnings
    bench.status_now = replace(bench.status_now, leader=leader, serving=False)
    with structlog.testing.capture_logs() as lines:
        bench._log.look()
    [line] = [line for line in lines if line["event"] == "this node is not serving"]
    assert reason in line["reason"]
    assert {line["event"] for line in lines} >= set(warnings.values())
    bench.warnings = {}
    assert bench.logged().count(("info", "warning cleared")) == len(warnings)
