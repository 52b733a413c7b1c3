"""Aggregates the rejections that anyone can cause at will: of unauthenticated callers and of throttled accounts.

If each had its own record, an unauthenticated client's bad signatures could fill the disk. So there is one record a
minute for each network, account and error code.
"""

import ipaddress
from collections import Counter
from functools import lru_cache
from typing import Final

import trio

from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import RecordNotDurable

EVERY_S: Final = 60.0
KINDS_MAX: Final = 4_096
"""Maximum counters per minute. Beyond this, rejections are counted by account and code only."""
_PREFIXES: Final = {4: 24, 6: 64}


class RefusalCounter:
    """Counts rejected requests, and writes the counts to the audit trail once a minute."""

    def __init__(self, trail: AuditRecorder) -> None:
        self._trail = trail
        self._counts = Counter[tuple[str, str, str]]()

    def count(self, account: str, source: str, code: str, requests: int = 1) -> None:
        """Counts requests. `account` is empty if they are unauthenticated; `code` is empty for a successful login."""
        kind = account, network_of(source), code
        if kind not in self._counts and len(self._counts) >= KINDS_MAX:
            kind = account, "", code
        self._counts[kind] += requests

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Records the counts periodically until cancelled."""
        task_status.started()
        try:
            while True:
                await trio.sleep(EVERY_S)
                await self.record()
        finally:
            with trio.move_on_after(1.0, shield=True):
                await self.record()

    async def record(self) -> None:
        """Records and resets the counts."""
        counts, self._counts = self._counts, Counter()
        for (account, source, code), count in sorted(counts.items()):
            self._trail.note_refusals(account, source, code, count)
        self._trail.note_omitted_copies()
        try:
            await self._trail.kept()
        except RecordNotDurable:
            return  # The spool keeps them, and retries the write.


@lru_cache(maxsize=KINDS_MAX)
def network_of(source: str) -> str:
    """Returns the address's network at the size of a typical site: /24 for IPv4, /64 for IPv6."""
    try:
        address = ipaddress.ip_address(source)
    except ValueError:
        return source
    return str(ipaddress.ip_network((address, _PREFIXES[address.version]), strict=False))
