"""The room that undelivered records take on this node's disk, and who may still add to it.

An answer leaves only once its record is on the disk, so a node without room for records can't answer. No account fills
more than its share, and the last tenth is for changes and for what happens to the region itself.

Each process of a node has a spool, and the member's process delivers them all. So it counts for the whole node: the
others hand over what they have written, and are told the sums.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Final

SPOOL_BYTES_MAX: Final = 1 << 30
ACCOUNT_PART: Final = 4
"""An account may have a quarter, whether or not the others need theirs."""
CONTROL_PART: Final = 10

FULL_TEXT: Final = "This node has no room for more audit records at the moment. Try another node of the region."
ACCOUNT_TEXT: Final = "Too many of the account's audit records wait to be delivered. Try another node of the region."

_TOLD: Final = "all spools"
_SMALL: Final = "accounts within their shares"


class SpoolCapacity:
    """One process's."""

    __slots__ = ("_account_max", "_bytes_max", "_data_max", "_held", "_segments", "is_tight", "total", "trouble")

    def __init__(self, bytes_max: int = SPOOL_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._data_max = bytes_max - bytes_max // CONTROL_PART
        self._account_max = bytes_max // ACCOUNT_PART
        self._held = Counter[str]()
        self._segments: dict[str, Counter[str]] = {}
        self.total = 0
        self.trouble = ""
        """Why no record can be kept at the moment, whoever asks. Empty: all is well."""
        self.is_tight = False
        """Whether `refusal` has to be asked at all."""

    @property
    def data_max(self) -> int:
        """With more bytes than this, only changes are answered."""
        return self._data_max

    def take(self, segment: str, account: str, size: int) -> None:
        """Records go to this segment of the spool."""
        held = self._segments.get(segment)
        if held is None:
            held = self._segments[segment] = Counter()
        held[account] += size
        self._held[account] += size
        self.total += size
        if self.total > self._account_max:
            self.is_tight = True

    def taken_by(self, segment: str) -> int:
        """The bytes of its records. Its file is longer: it ends with zeros for later ones."""
        held = self._segments.get(segment)
        return 0 if held is None else held.total()

    def give_back(self, segment: str) -> None:
        """All records of the segment are delivered."""
        for account, size in self._segments.pop(segment, {}).items():
            self.total -= size
            self._held[account] -= size
            if not self._held[account]:
                del self._held[account]
        self._update()

    def hand_over(self) -> dict[str, dict[str, int]]:
        """What this process has taken, by segment and account. It is forgotten here."""
        taken = {segment: dict(held) for segment, held in self._segments.items() if segment != _TOLD}
        for segment in taken:
            self.give_back(segment)
        return taken

    def sums(self) -> dict[str, int]:
        """What another process needs to refuse as this one does, for `be_told`. Empty while there is much room."""
        if self.total <= self._account_max:
            return {}
        large = {account: size for account, size in self._held.items() if size > self._account_max}
        return {**large, _SMALL: self.total - sum(large.values())}

    def be_told(self, sums: Mapping[str, int]) -> None:
        self.give_back(_TOLD)
        for account, size in sums.items():
            self.take(_TOLD, account, size)

    def report(self, trouble: str) -> None:
        """Sets `trouble`."""
        self.trouble = trouble
        self._update()

    def refusal(self, account: str, *, is_change: bool) -> str:
        """Why a request can't be answered, before anything is done for it. Empty if it can."""
        if self.trouble:
            return self.trouble
        if self.total > (self._bytes_max if is_change else self._data_max):
            return FULL_TEXT
        return ACCOUNT_TEXT if self._held[account] > self._account_max else ""

    def _update(self) -> None:
        self.is_tight = bool(self.trouble) or self.total > self._account_max
