"""Rate limit on the copies of refused calls that one account can put into another's trail.

Anybody who knows a key's ARN or a role's name can be denied on it. Without a limit they could flood its owner's trail,
and push the owner's own records out of retention.
"""

from collections import Counter
from typing import Final, NamedTuple

COPIES_MAX: Final = 100
"""For each guest and owner, in each period of `RefusalCounter` (a minute) and each process. Further calls are
counted."""
KINDS_MAX: Final = 4_096
"""Beyond this many counters, calls are counted without their resources."""


class OmittedCopy(NamedTuple):
    """Refused calls that are counted together."""

    owner: str
    guest: str
    """Empty for callers with an identity token."""
    resource: str
    code: str


class CopyLimit:
    """Counts the copies of the current period."""

    def __init__(self) -> None:
        self._copies = Counter[tuple[str, str]]()
        self._omitted = Counter[OmittedCopy]()

    def admit(self, copy: OmittedCopy) -> bool:
        """Returns whether the owner gets this copy. If not, the call is counted."""
        pair = copy.owner, copy.guest
        if self._copies[pair] < COPIES_MAX:
            self._copies[pair] += 1
            return True
        if copy not in self._omitted and len(self._omitted) >= KINDS_MAX:
            copy = copy._replace(resource="")
        self._omitted[copy] += 1
        return False

    def end_period(self) -> list[tuple[OmittedCopy, int]]:
        """Returns the counts of omitted copies, and resets the limit."""
        omitted = sorted(self._omitted.items())
        self._copies.clear()
        self._omitted.clear()
        return omitted
