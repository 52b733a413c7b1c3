"""Requests that wait at a node until other nodes have caught up: commands that it proposed as leader, and reads.

- `PendingProposals`: a command's outcome is released only once every node that may serve has applied it (L5).
- `PendingReads`: a read's response is released only once every node that may serve has applied the state it saw (L10).

There is no I/O and no clock here: `now` is the node's monotonic clock, read after the input that it comes with. The
caller chooses the type of the waiters: a callback in a node, a request in the core simulator. Both check after each
input whether anything is waiting, so `by_index` is a plain attribute. Only this module modifies it.
"""

from collections.abc import Callable

from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.types import Instant, LogIndex, Term


class Proposal[W, R]:  # Not a dataclass: under mypyc, a generic one with slots fails at import.
    __slots__ = ("outcome", "term", "waiter")

    def __init__(self, waiter: W, term: Term) -> None:
        self.waiter = waiter
        self.term = term
        self.outcome: R | None = None
        """The command's outcome, or None until its entry is applied."""


class PendingProposals[W, R]:
    """The commands that this leader has proposed and not yet acknowledged.

    Call `leadership_lost` when the leadership ends: from then on the log may change, and an index no longer identifies
    the command that was proposed there.
    """

    def __init__(self) -> None:
        self.by_index: dict[LogIndex, Proposal[W, R]] = {}
        """The pending proposals, in log order, because a leader only appends."""

    def proposed(self, index: LogIndex, term: Term, waiter: W) -> None:
        """Records that the replica has appended the waiter's command to its log."""
        self.by_index[index] = Proposal(waiter, term)

    def applied(self, index: LogIndex, term: Term, outcome: R | None) -> W | None:
        """Records that the entry at `index` is applied. Its outcome is kept until `release` returns it.

        Returns the waiter if the entry is from another term or has no outcome, in which case its command must be
        retried.
        """
        proposal = self.by_index.get(index)
        if proposal is None:
            return None
        if term == proposal.term and outcome is not None:
            proposal.outcome = outcome
            return None
        del self.by_index[index]
        return proposal.waiter

    def release(self, replica: Replica, now: Instant) -> list[tuple[LogIndex, W, R]]:
        """Removes and returns the commands that may be acknowledged now (L5), in log order."""
        released: list[tuple[LogIndex, W, R]] = []
        for index, proposal in self.by_index.items():
            if proposal.outcome is None or not replica.acknowledges(index, now):
                break
            released.append((index, proposal.waiter, proposal.outcome))
        for index, _, _ in released:
            del self.by_index[index]
        return released

    def leadership_lost(self) -> list[W]:
        """Removes and returns all waiters, in log order.

        It is unknown whether their commands are committed, so they must be resubmitted to the next leader.
        """
        proposals, self.by_index = self.by_index, {}
        return [proposal.waiter for proposal in proposals.values()]


class PendingReads[W]:
    """Reads that wait until every serving member has applied the log index that they read at.

    Reads at one index share a waiter. So there is at most one waiter per applied batch that some member still lacks,
    however many callers arrive and give up.
    """

    def __init__(self, new_waiter: Callable[[], W]) -> None:
        self.by_index: dict[LogIndex, W] = {}
        self._new_waiter = new_waiter

    def waiter_at(self, index: LogIndex) -> W:
        """Returns the waiter shared by all reads that saw the state at `index`, creating it if necessary."""
        waiter = self.by_index.get(index)
        if waiter is None:
            waiter = self.by_index[index] = self._new_waiter()
        return waiter

    def release(self, settled: LogIndex) -> list[W]:
        """Removes and returns the waiters of reads at indexes that every serving member has applied (L10)."""
        released: list[W] = []
        for index in list(self.by_index):
            if index <= settled:
                released.append(self.by_index.pop(index))
        return released
