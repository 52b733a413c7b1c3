"""History of a value that log entries set: the membership, the term's leader, or the region's version.

A value is in force as soon as its entry is *appended* (dissertation 4.1), so removing the entry restores the value
before it. Committed entries are never removed, so of their values only the newest is kept.
"""

from keycluster.cluster.types import LogIndex


class ValueHistory[T]:
    """The committed value and the uncommitted values of a setting that log entries change.

    `newest` is the value in force, `newest_index` its entry's index, and `committed` the newest committed value. They
    are plain attributes, updated by every change, because each message reads them.
    """

    def __init__(self, index: LogIndex, value: T) -> None:
        self._set: list[tuple[LogIndex, T]] = [(index, value)]
        self.newest_index = index
        self.newest = value
        self.committed = value

    def _note_ends(self) -> None:
        self.newest_index, self.newest = self._set[-1]
        self.committed = self._set[0][1]

    @property
    def standing(self) -> list[T]:
        """The committed value and all newer ones, oldest first."""
        return [value for _, value in self._set]

    def append(self, index: LogIndex, value: T) -> None:
        self._set.append((index, value))
        self._note_ends()

    def truncate(self, first: LogIndex) -> None:
        """Drops the values that were set by the truncated entries, from index `first` on."""
        while len(self._set) > 1 and self._set[-1][0] >= first:
            self._set.pop()
        self._note_ends()

    def commit_to(self, index: LogIndex) -> None:
        while len(self._set) > 1 and self._set[1][0] <= index:
            del self._set[0]
            self._note_ends()

    def reset(self, index: LogIndex, value: T, *, keeps_suffix: bool) -> None:
        """Sets the value from a snapshot at `index`. Values of later entries stay if those entries do."""
        behind = [(at, later) for at, later in self._set if at > index] if keeps_suffix else []
        self._set = [(index, value), *behind]
        self._note_ends()
