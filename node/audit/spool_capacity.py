"""Accounts for the disk space of undelivered records, and decides which requests may add more.

Every response needs a record on disk, so a node with a full spool can't serve. No account may exceed its
share, and the last tenth is reserved for writes and the region's own events.

Each of a node's processes has a spool, and the member process delivers them all. So it does the accounting for the
whole node: the other processes report their usage to it, and receive the totals.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Final

SPOOL_BYTES_MAX: Final = 1 << 30
ACCOUNT_PART: Final = 4
"""An account may use 1/`ACCOUNT_PART` of the spool, even if the other accounts use none."""
CONTROL_PART: Final = 10

FULL_TEXT: Final = "This node has no space for more audit records at the moment. Try another node of the region."
ACCOUNT_TEXT: Final = "Too many of the account's audit records are awaiting delivery. Try another node of the region."
DISK_FULL_TEXT: Final = "The disk for this node's audit records is full. Try another node of the region."
"""The disk is down to its reserve, which only operators' calls may use. Records can still be written."""

_TOLD: Final = "all spools"
_SMALL: Final = "accounts within their shares"


class SpoolCapacity:
    """One process's view of spool usage, by segment and account."""

    __slots__ = ("_account_max", "_bytes_max", "_data_max", "_held", "_segments", "is_tight", "total", "trouble")

    def __init__(self, bytes_max: int = SPOOL_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._data_max = bytes_max - bytes_max // CONTROL_PART
        self._account_max = bytes_max // ACCOUNT_PART
        self._held = Counter[str]()
        self._segments: dict[str, Counter[str]] = {}
        self.total = 0
        self.trouble = ""
        """The reason why no account's requests can be served, or ""."""
        self.is_tight = False
        """Whether the spool may be too full or unwritable for some request. If not, callers can skip `refusal`."""

    @property
    def data_max(self) -> int:
        """The spool size above which only writes are accepted."""
        return self._data_max

    @property
    def is_failing(self) -> bool:
        """Whether writes fail or hang, so that not even an operator's call can be recorded."""
        return self.trouble not in ("", DISK_FULL_TEXT)

    def take(self, segment: str, account: str, size: int) -> None:
        """Charges `size` bytes in a segment to an account."""
        held = self._segments.get(segment)
        if held is None:
            held = self._segments[segment] = Counter()
        held[account] += size
        self._held[account] += size
        self.total += size
        if self.total > self._account_max:
            self.is_tight = True

    def taken_by(self, segment: str) -> int:
        """Returns the size of a segment's records, excluding the preallocated zeros in its file."""
        held = self._segments.get(segment)
        return 0 if held is None else held.total()

    def give_back(self, segment: str) -> None:
        """Releases the space of a segment that has been delivered."""
        for account, size in self._segments.pop(segment, {}).items():
            self.total -= size
            self._held[account] -= size
            if not self._held[account]:
                del self._held[account]
        self._update()

    def hand_over(self) -> dict[str, dict[str, int]]:
        """Returns and clears this process's usage, by segment and account, for the member process."""
        taken = {segment: dict(held) for segment, held in self._segments.items() if segment != _TOLD}
        for segment in taken:
            self.give_back(segment)
        return taken

    def sums(self) -> dict[str, int]:
        """Returns the totals that another process needs (in `be_told`) to enforce the limits. Empty if usage is low."""
        if self.total <= self._account_max:
            return {}
        large = {account: size for account, size in self._held.items() if size > self._account_max}
        return {**large, _SMALL: self.total - sum(large.values())}

    def be_told(self, sums: Mapping[str, int]) -> None:
        self.give_back(_TOLD)
        for account, size in sums.items():
            self.take(_TOLD, account, size)

    def report(self, trouble: str) -> None:
        self.trouble = trouble
        self._update()

    def refusal(self, account: str, *, is_change: bool) -> str:
        """Returns the reason to reject a request before it executes, or "" if there is space for its record."""
        if self.trouble:
            return self.trouble
        if self.total > (self._bytes_max if is_change else self._data_max):
            return FULL_TEXT
        return ACCOUNT_TEXT if self._held[account] > self._account_max else ""

    def _update(self) -> None:
        self.is_tight = bool(self.trouble) or self.total > self._account_max
