"""Tracks when the CAs of all accounts' trust anchors expire, for `doctor` and `status`."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from heapq import nsmallest
from itertools import batched
from typing import Final, override

import trio

from keycluster.cluster.schema.records import StateReader, decode_record
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.roles_anywhere.records import ANCHORS, AnchorRecord
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.admin import NodeWarning
from keycluster.node.common.concurrency.pacing import pause_scan, scan_page
from keycluster.node.common.concurrency.row_monitor import RowMonitor
from keycluster.node.kms.serving.stored_restrictions import NAMED_MAX, PAGE_ROWS, UNCHECKED

WARNING_DAYS: Final = 30
_SUBJECT: Final = "trust-anchor"


class AnchorMonitor(RowMonitor[bytes]):
    """`run` keeps the times in memory, so that a status request reads no anchor."""

    def __init__(self, view: StateReader) -> None:
        super().__init__()
        self._view = view
        self._enabled: dict[bytes, tuple[str, list[ClusterTime]]] = {}
        """Each enabled anchor's ARN, and its CAs' expiries in order."""
        self._has_scanned = False

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        self._note_written(key for table, key in touched if table == ANCHORS.table)

    def warnings(self, now: ClusterTime) -> Iterator[NodeWarning]:
        # A CA that has expired beside a valid one is a leftover of its replacement.
        ends = ((next((end for end in ends if end >= now), ends[-1]), arn) for arn, ends in self._enabled.values())
        soon = now + WARNING_DAYS * 86_400 * SECOND
        # Forgotten anchors come last, so that they can't crowd out one that is about to expire.
        due = nsmallest(NAMED_MAX + 1, ((end < now, end, arn) for end, arn in ends if end < soon))
        for has_expired, end, arn in due[:NAMED_MAX]:
            day = f"{datetime.fromtimestamp(end // SECOND, UTC):%Y-%m-%d}"
            text = f"the last CA of {arn} expired on {day}" if has_expired else f"a CA of {arn} expires on {day}"
            yield NodeWarning(about=_SUBJECT, text=f"{text}, which ends logins with its certificates")
        if len(due) > NAMED_MAX:
            yield NodeWarning(
                about=_SUBJECT, text="more trust anchors expire: they will be listed once these are fixed"
            )
        if not self._has_scanned:
            text = "the node has just started, and is still checking the trust anchors"
            yield NodeWarning(about=_SUBJECT, kind=UNCHECKED, text=text)

    @override
    async def _scan(self) -> None:
        await self._recheck(self._enabled)  # Some may have been deleted.
        after: bytes | None = None
        while True:
            with scan_page():
                page = self._view.scan(ANCHORS.table, after=after, limit=PAGE_ROWS)
                self._note(page)
            if len(page) < PAGE_ROWS:
                break
            after = page[-1][0]
            await _pause()
        self._has_scanned = True

    @override
    async def _recheck(self, rows: Iterable[bytes]) -> None:
        for batch in batched(sorted(rows), PAGE_ROWS):
            with scan_page():
                self._note([(row, self._view.get(ANCHORS.table, row)) for row in batch])
            await _pause()

    def _note(self, page: Sequence[tuple[bytes, bytes | None]]) -> None:
        region = load_region(self._view)
        for row, value in page:
            self._enabled.pop(row, None)
            if region is not None and value is not None and (anchor := decode_record(value, AnchorRecord)).enabled:
                # A renewed certificate has the same key, and takes over from the old one.
                ends = {one.key: one.expires for one in sorted(anchor.bundle.authorities, key=lambda one: one.expires)}
                self._enabled[row] = ANCHORS.arn(region, anchor.account, anchor.id), sorted(ends.values())


async def _pause() -> None:
    await trio.lowlevel.checkpoint()
    await pause_scan()
