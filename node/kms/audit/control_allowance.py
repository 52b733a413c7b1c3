"""A rate limit for the control plane while an account has no space in the spool (safety rule 1).

An owner must be able to log in, find a grant and revoke it, because its grantees' calls are charged to themselves and
go on. Almost any write can revoke something, so the whole control plane stays open. Each principal has its own
allowance, so a thief or a retrying application can't use up an administrator's. It is small: with the largest records,
one principal adds about 100 MB a day. These calls' records may exceed the spool's limits.
"""

from typing import Final

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import SECOND, Instant

BURST: Final = 500
INTERVAL_NS: Final = 10 * SECOND
_PRUNED_FROM: Final = 1_024


class ControlAllowance:
    """A token bucket for each principal, stored as the time at which it is full again."""

    def __init__(self) -> None:
        self._full_at: dict[tuple[str, str], int] = {}
        self._prunes_at = _PRUNED_FROM

    def take(self, caller: Caller, now: Instant) -> bool:
        """Returns whether the caller may make another call."""
        if len(self._full_at) >= self._prunes_at:
            self._full_at = {holder: time for holder, time in self._full_at.items() if time > now}
            self._prunes_at = max(_PRUNED_FROM, 2 * len(self._full_at))
        principal = caller.account, caller.identity or caller.access_key_id
        full_at = max(self._full_at.get(principal, now), now) + INTERVAL_NS
        if full_at - now > INTERVAL_NS * BURST:
            return False
        self._full_at[principal] = full_at
        return True
