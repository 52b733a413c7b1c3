"""Rate limits for the control plane while an account has no space in the spool (safety rule 1).

An owner must be able to log in, find a grant and revoke it, because its grantees' calls are charged to themselves and
go on. Almost any write can revoke something, so the whole control plane stays open. It is slow, so that retries and
thieves take days to fill the space that is left for it.

Each principal has its own small allowance besides the account's. A thief can use up the account's and that of the
stolen principal, but not an administrator's.
"""

from typing import Final, NamedTuple

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import SECOND, Instant


class Rate(NamedTuple):
    interval_ns: int
    burst: int


ACCOUNT_RATE: Final = Rate(SECOND // 20, burst=1_000)
PRINCIPAL_RATE: Final = Rate(10 * SECOND, burst=100)
_PRUNED_FROM: Final = 1_024


class ControlAllowance:
    """Token buckets, each stored as the time at which it is full again."""

    def __init__(self) -> None:
        self._full_at: dict[tuple[str, ...], int] = {}
        self._prunes_at = _PRUNED_FROM

    def take(self, caller: Caller, now: Instant) -> bool:
        """Returns whether the caller may make another call."""
        if len(self._full_at) >= self._prunes_at:
            self._full_at = {holder: time for holder, time in self._full_at.items() if time > now}
            self._prunes_at = max(_PRUNED_FROM, 2 * len(self._full_at))
        principal = caller.account, caller.identity or caller.access_key_id
        return self._take((caller.account,), ACCOUNT_RATE, now) or self._take(principal, PRINCIPAL_RATE, now)

    def _take(self, holder: tuple[str, ...], rate: Rate, now: Instant) -> bool:
        full_at = max(self._full_at.get(holder, now), now) + rate.interval_ns
        if full_at - now > rate.interval_ns * rate.burst:
            return False
        self._full_at[holder] = full_at
        return True
