"""Asks the leader to fetch an issuer's keys when a token can't be verified, and waits for the result.

The token's sender isn't authenticated. So a request is proposed only while none is pending, which with the leader's
pause (`fetcher.py`) limits both log entries and fetches, and only a few callers may wait.
"""

from collections.abc import Iterable
from typing import Final

import trio

from keycluster.cluster.schema.commands import encode_command, region_caller
from keycluster.cluster.schema.iam.issuers import RequestIssuerKeys, load_fetch
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError, ThrottlingException
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT
from keycluster.node.kms.serving.issuers.fetcher import PAUSE_S
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus

WAIT_S_MAX: Final = PAUSE_S + 2.0
WAITING_MAX: Final = 64
"""The limit on waiting requests: a small part of those that unauthenticated clients may have in flight."""


class IssuerKeyRefresh:
    """Requests fetches of issuers' keys for one request server. It is a `StateCache` to see their results."""

    def __init__(self, node: NodeId, consensus: ServerConsensus) -> None:
        self._node = node
        self._consensus = consensus
        self._proposing: set[str] = set()
        self._waiting = 0
        self._changed = trio.Event()
        consensus.subscribe(self)

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        if self._waiting and any(table == Table.ISSUER_FETCHES for table, _ in touched):
            self.clear()

    def clear(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def refresh(self, url: str) -> bool:
        """Requests a fetch, and returns whether one has completed. Returns False immediately for static keys.

        Raises ThrottlingException if too many requests are waiting. Their tokens may be valid, and SDKs retry it.
        """
        before = load_fetch(self._consensus.view, url)
        if before is None:
            return False
        with trio.move_on_after(WAIT_S_MAX):
            # Even if too many are waiting, so that a flood for one issuer can't block the rotation of another.
            if not before.is_requested and url not in self._proposing and not await self._request(url):
                return False
            if self._waiting >= WAITING_MAX:
                raise ThrottlingException(THROTTLED_TEXT)
            self._waiting += 1
            try:
                while (fetch := load_fetch(self._consensus.view, url)) and fetch.revision == before.revision:
                    await self._changed.wait()
            finally:
                self._waiting -= 1
            return True
        return False

    async def _request(self, url: str) -> bool:
        self._proposing.add(url)
        try:
            outcome = await self._consensus.propose(encode_command(RequestIssuerKeys(url), region_caller(self._node)))
        except KmsError:
            return False
        finally:
            self._proposing.remove(url)
        return outcome.error_code is None
