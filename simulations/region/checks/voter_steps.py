"""Checks that a leader changes the voters only if the new ones can make progress (node/kms/upkeep/membership/actor.py).

A new configuration takes effect as soon as it is in the log. If most of its voters are unresponsive or far behind,
nothing can commit until they are back, which may be never.
"""

from collections.abc import Callable
from typing import Final

from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.types import Instant, NodeId, Term

BEHIND_ENTRIES_MAX: Final = 128
"""The most log entries that a voter may lag. The product allows a lag of one second, and fewer entries than this are
committed in that second plus one polling interval."""

_Led = tuple[Term, tuple[NodeId, ...]]


class VoterSteps:
    def __init__(self, found: Callable[[str, str], None]) -> None:
        self._found = found
        self._led: dict[NodeId, _Led] = {}

    def stepped(self, core: RaftCore, now: Instant) -> None:
        """Checks a node after a step. `now` is on the node's clock."""
        if not core.is_leader:
            self._led.pop(core.node, None)
            return
        voters = core.membership.voters
        led = self._led.get(core.node)
        self._led[core.node] = (core.term, voters)
        if led is None or led[0] != core.term or led[1] == voters:
            return
        able = [voter for voter in voters if voter == core.node or _is_able(core, voter, now)]
        if len(able) <= len(voters) // 2:
            self._found(
                "membership",
                f"{core.node} goes over to voters {', '.join(voters)}: only {', '.join(able) or 'nobody'} answers "
                "and isn't far behind",
            )


def _is_able(core: RaftCore, voter: NodeId, now: Instant) -> bool:
    progress = core.progress.get(voter)
    if progress is None or progress.heard_at is None:
        return False
    return (
        now - progress.heard_at <= 2 * core.config.election_ns
        and progress.match + BEHIND_ENTRIES_MAX >= core.commit_index
    )
