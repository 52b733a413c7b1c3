"""Limits on a node's shared resources, of which one account may hold a quarter.

The share is a quarter whether or not other accounts are active. A share that shrank when another account arrived would
have to be taken back from requests in flight, just when the node is busy.

Operators have a reserve beyond the limit. So an attacker who exhausts an account's share with a stolen access key can't
keep that account's operator from revoking the key.

All processes of a node count against the same limit (`shared_counters.py`).
"""

from typing import Final

from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.common.concurrency.shared_counters import ALONE, SharedCounters

ACCOUNT_PART: Final = 4
"""An account may hold a quarter of the limit, however many access keys it has. Three quarters are left for others."""

RESERVE_PART: Final = 16
"""Operators may exceed the limit by a reserve of one sixteenth. One operator's access key may hold a quarter of that
reserve."""

THROTTLED_TEXT: Final = "Rate exceeded"

_ACCOUNTS: Final = "all accounts"
_OPERATORS: Final = "all operators"


class AccountQuota:
    """Tracks and limits each account's use of one resource, such as connections, requests or bytes."""

    __slots__ = ("_held", "_limit", "_reserve", "_reserved", "_reserved_count", "_share", "_tally", "count")

    def __init__(self, limit: int, tally: SharedCounters = ALONE) -> None:
        self._tally = tally
        self._limit = limit
        self._share = max(1, limit // ACCOUNT_PART)
        self._held: dict[str, int] = {}  # By account. Accounts that hold nothing are omitted.
        self._reserve = max(1, limit // RESERVE_PART)
        self._reserved: dict[str, int] = {}  # By the operator's access key.
        self._reserved_count = 0
        self.count = 0
        """The amount that this process holds, including the operators' reserve."""

    @property
    def elsewhere(self) -> int:
        """The amount that the node's other processes hold, including the operators' reserve."""
        return self._tally.elsewhere(_ACCOUNTS) + self._tally.elsewhere(_OPERATORS)

    def held_by(self, holder: str) -> int:
        return self._held.get(holder, 0) + self._reserved.get(holder, 0)

    def enter(self, account: str, amount: int = 1, *, operator: str = "") -> str:
        """Charges `amount` to the account or, if that exceeds a limit and `operator` is given, to the reserve.

        `operator` is an operator's access key id. Returns the holder to pass to `leave`. Beyond the limits it raises
        ThrottlingException and charges nothing.
        """
        elsewhere = self._tally.elsewhere
        held = self._held.get(account, 0) + amount
        if (
            held + elsewhere(account) <= self._share
            and self.count - self._reserved_count + amount + elsewhere(_ACCOUNTS) <= self._limit
        ):
            self._held[account] = held
            self._add(account, _ACCOUNTS, amount)
            return account
        held = self._reserved.get(operator, 0) + amount
        if (
            operator
            and held + elsewhere(operator) <= max(1, self._reserve // ACCOUNT_PART)
            and self._reserved_count + amount + elsewhere(_OPERATORS) <= self._reserve
        ):
            self._reserved[operator] = held
            self._reserved_count += amount
            self._add(operator, _OPERATORS, amount)
            return operator
        raise ThrottlingException(THROTTLED_TEXT)

    def leave(self, holder: str, amount: int = 1) -> None:
        """Releases `amount`. `holder` is the value that `enter` returned."""
        is_reserved = holder in self._reserved
        by_holder = self._reserved if is_reserved else self._held
        left = by_holder[holder] - amount
        if left:
            by_holder[holder] = left
        else:
            del by_holder[holder]
        self._reserved_count -= amount if is_reserved else 0
        self._add(holder, _OPERATORS if is_reserved else _ACCOUNTS, -amount)

    def _add(self, holder: str, among: str, amount: int) -> None:
        self.count += amount
        if self._tally is not ALONE:
            self._tally.add(holder, amount)
            self._tally.add(among, amount)
