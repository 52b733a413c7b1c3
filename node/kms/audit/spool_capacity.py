"""Accounts for the disk space of undelivered records, and decides which calls may add more (safety rule 1).

Every response needs a record on disk, so a node with a full spool can't use keys. No account may exceed its *share*,
and the last tenth of the limit is left to the control plane (`control_allowance.py`) and the region's own events.
`spool_limit.py` derives the limit from the disk.

Each of a node's processes has a spool, and the member process delivers them all. So it does the accounting for the
whole node: the other processes report their usage to it, and receive the totals.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Final

UNLIMITED: Final = 1 << 60
"""The limit until the disk is measured. A lower one would refuse calls after each restart during an outage."""
ACCOUNT_SHARE: Final = 3 / 4
CONTROL_SHARE: Final = 1 / 10

FULL_TEXT: Final = "This node has no space for more audit records at the moment. Try another node of the region."
ACCOUNT_TEXT: Final = "Too many of the account's audit records are awaiting delivery. Try another node of the region."
DISK_FULL_TEXT: Final = "The disk for this node's audit records is full. Try another node of the region."
"""The disk is down to its reserve, which only operators' calls may use. Records can still be written."""

OTHERS: Final = "other accounts"
"""The pseudo-account that is charged for records whose accounts don't matter, or aren't known."""
_TOLD: Final = "all spools"


class SpoolCapacity:
    """One process's view of spool usage, by segment and by account."""

    __slots__ = ("_held", "_sizes", "_unreported", "account_max", "data_max", "is_tight", "limit", "total", "trouble")

    def __init__(self, limit: int = UNLIMITED, *, reports: bool = False) -> None:
        """`reports` is for a process that hands its usage over to the member process."""
        self._held = Counter[str]()
        self._sizes = Counter[str]()
        self._unreported: dict[str, Counter[str]] | None = {} if reports else None
        self.total = 0
        self.trouble = ""
        """The reason why no account's requests can be served, or ""."""
        self.is_tight = False
        """Whether the spool may be too full or unwritable for some request. If not, callers can skip `refusal`."""
        self.set_limit(limit)

    def set_limit(self, limit: int) -> None:
        self.limit = limit
        self.data_max = int(limit * (1 - CONTROL_SHARE))
        """The spool's size above which all accounts are refused."""
        self.account_max = int(limit * ACCOUNT_SHARE)
        self._update()

    @property
    def is_failing(self) -> bool:
        """Whether writes fail or hang, so that not even an operator's call can be recorded."""
        return self.trouble not in ("", DISK_FULL_TEXT)

    @property
    def is_full(self) -> bool:
        return self.total > self.data_max

    def largest(self) -> tuple[str, int]:
        """Returns the account that is charged most, and its bytes. A share is over half, so no other can exceed one."""
        accounts = ((account, size) for account, size in self._held.items() if account not in ("", OTHERS))
        return max(accounts, key=lambda charged: charged[1], default=("", 0))

    def take(self, segment: str, account: str, size: int) -> None:
        """Charges `size` bytes in a segment to an account."""
        if self._unreported is not None:
            self._unreported.setdefault(segment, Counter())[account] += size
        self._sizes[segment] += size
        self._held[account] += size
        self.total += size
        if self.total > self.account_max:
            self.is_tight = True

    def attribute(self, account: str, size: int) -> None:
        """Moves up to `size` bytes of the charge for earlier runs to the account that caused them."""
        size = min(size, self._held[OTHERS])
        self._held[OTHERS] -= size
        self._held[account] += size

    def taken_by(self, segment: str) -> int:
        """Returns the size of a segment's records, excluding the preallocated zeros in its file."""
        return self._sizes[segment]

    def give_back(self, segment: str) -> None:
        """Releases the space of a segment that has been delivered.

        All accounts' charges shrink in proportion. Exact ones would need an entry for each account in each segment,
        which is hundreds of megabytes after a week's outage with 1,000 accounts.
        """
        if size := self._sizes.pop(segment, 0):
            left = self.total - size
            self._held = +Counter({account: held * left // self.total for account, held in self._held.items()})
            self.total = left
            self._update()

    def hand_over(self) -> dict[str, dict[str, int]]:
        """Returns this process's new usage, by segment and account, for the member process."""
        unreported, self._unreported = self._unreported or {}, {}
        for segment, held in unreported.items():
            self.total -= self._sizes.pop(segment)
            self._held -= held
        self._update()
        return {segment: dict(held) for segment, held in unreported.items()}

    def sums(self) -> dict[str, int]:
        """Returns the totals that another process needs (in `be_told`) to enforce the limits. Empty if usage is low."""
        if self.total <= self.account_max:
            return {}
        account, size = self.largest()
        return {account: size, OTHERS: self.total - size}

    def be_told(self, sums: Mapping[str, int], limit: int) -> None:
        self._held = sum((self._unreported or {}).values(), Counter(sums))
        self._sizes[_TOLD] = sum(sums.values())
        self.total = self._sizes.total()
        self.set_limit(limit)

    def report(self, trouble: str) -> None:
        self.trouble = trouble
        self._update()

    def refusal(self, account: str) -> str:
        """Returns the reason why the account's records have no space, or ""."""
        if self.trouble:
            return self.trouble
        if self.is_full:
            return FULL_TEXT
        return ACCOUNT_TEXT if self._held[account] > self.account_max else ""

    def _update(self) -> None:
        self.is_tight = bool(self.trouble) or self.total > self.account_max
