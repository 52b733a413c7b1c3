"""Counts refusals that anybody can cause at will: of callers whom nobody knows, and of accounts that ask too much.

Each would otherwise be a record of its own, and a stranger's bad signatures could fill the disk. So there is one record
a minute for each network, account and error code.
"""

import ipaddress
from collections import Counter
from functools import lru_cache
from typing import Final

import trio

from keycluster.node.audit.recorder import AuditRecorder
from keycluster.node.audit.spool import RecordNotDurable

EVERY_S: Final = 60.0
KINDS_MAX: Final = 4_096
"""In one minute. All further ones count together, by their accounts and codes."""
_PREFIXES: Final = {4: 24, 6: 64}


class RefusalCounter:
    """One node's."""

    def __init__(self, trail: AuditRecorder) -> None:
        self._trail = trail
        self._counts = Counter[tuple[str, str, str]]()

    def count(self, account: str, source: str, code: str) -> None:
        """`account`: empty if nobody knows the caller. `code`: empty for a login that isn't recorded by itself."""
        kind = account, network_of(source), code
        if kind not in self._counts and len(self._counts) >= KINDS_MAX:
            kind = account, "", code
        self._counts[kind] += 1

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Records what was counted, until cancelled."""
        task_status.started()
        try:
            while True:
                await trio.sleep(EVERY_S)
                await self.record()
        finally:
            with trio.move_on_after(1.0, shield=True):
                await self.record()

    async def record(self) -> None:
        """Records what was counted so far."""
        counts, self._counts = self._counts, Counter()
        for (account, source, code), count in sorted(counts.items()):
            self._trail.note_refusals(account, source, code, count)
        self._trail.note_omitted_copies()
        try:
            await self._trail.kept()
        except RecordNotDurable:
            return  # The spool has them, and writes them as soon as it can.


@lru_cache(maxsize=KINDS_MAX)
def network_of(source: str) -> str:
    """The network that the address belongs to, as much of it as one site usually has."""
    try:
        address = ipaddress.ip_address(source)
    except ValueError:
        return source
    return str(ipaddress.ip_network((address, _PREFIXES[address.version]), strict=False))
