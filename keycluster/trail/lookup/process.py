"""The helper process's entry point. It runs the node's tasks one at a time."""

import errno
import gc
import os
import time
import zlib
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from keycluster.cluster.environment import Bucket, ObjectStoreUnfit
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.wire.errors import (
    InvalidLookupAttributesException,
    InvalidNextTokenException,
    KMSInternalException,
    OperationNotPermittedException,
    ThrottlingException,
)
from keycluster.node.common.system.helper_process import has_message, receive_message, send_message, yield_to_node
from keycluster.node.kms.audit.lookup_messages import (
    UNREADABLE_TEXT,
    VERIFICATION,
    CountUsage,
    Failed,
    Finished,
    Progress,
    Ready,
    Reply,
    ReportPart,
    Search,
    Task,
    Verify,
)
from keycluster.trail.lookup import link_index, pages
from keycluster.trail.lookup.link_index import LinkIndexes
from keycluster.trail.lookup.pages import Caches, search_page
from keycluster.trail.lookup.total_pages import TrailChanged
from keycluster.trail.reading.account_files import AccountFiles, OperatorFiles
from keycluster.trail.reading.files import TrailFile
from keycluster.trail.reading.filters import NeverMatches
from keycluster.trail.reading.recorded_gaps import Incidents
from keycluster.trail.reading.scratch import ScratchFailed, open_scratch
from keycluster.trail.reading.sources import THROTTLED, DirectorySource, Source, SourceFailed
lazy from keycluster.node.common.system.environment import open_bucket
lazy from keycluster.trail.lookup.usage_report import usage_report
lazy from keycluster.trail.lookup.verification import verification_report
lazy from keycluster.trail.reading.buckets import PATIENCE_S, BucketSource, event_loop
lazy from keycluster.trail.reading.prices import PricesMalformed, load_prices
lazy from keycluster.trail.reading.usage import BilledTrail

STREAM_BYTES: Final = 256 << 20
"""The process keeps one search's stream for each this much of its memory."""
BASE_BYTES: Final = 80 << 20
SORTED_BYTES_MIN: Final = 4 << 20
"""A stream's sorted records get a third of the memory beyond `BASE_BYTES`, and at least this much."""
BUFFER_PART: Final = 16
"""Links and the files that are prefetched from a bucket each get this part of the process's memory."""
CACHED_S: Final = 120.0
"""The idle time after which the process frees the streams of unfinished searches."""
INCIDENTS_KEPT_S: Final = 30.0
"""Consecutive bills share their reading of the region's own trail for this long."""
PROGRESS_EVERY_S: Final = 0.25

DENIED_TEXT: Final = (
    "This node may not read the audit store. The region's operators must allow it: for a bucket, with s3:ListBucket "
    "and s3:GetObject."
)
CHANGED_TEXT: Final = "A summary of the audit trail changed during this search. Search again."
TOO_LARGE_TEXT: Final = "The audit trail is too large for a node to read. Ask an operator to read its files."
TOO_MANY_FILES_TEXT: Final = (
    "This period's audit trail is too large for a node to verify. Choose fewer days, or ask an operator to run "
    "`keycluster audit verify`."
)
PRICES_TEXT: Final = "This node's price file is missing or invalid. The region's operators find the cause in its log."


class ReportProgress:
    """Sends a report's progress to the node, and counts the files that can't be read."""

    def __init__(self) -> None:
        self.unreadable: set[TrailFile] = set()
        self._due = 0.0

    def reads(self, file: TrailFile) -> None:
        pass

    def cannot_read(self, file: TrailFile, why: str) -> None:
        self.unreadable.add(file)

    def update(self, done: int, total: int) -> None:
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + PROGRESS_EVERY_S
            _send(Progress(min(done, total), total))


class Worker:
    """Runs tasks. They all name the same store, because they come from one node."""

    def __init__(self, resources: ExitStack, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._resources = resources
        self._source: Source | None = None
        self._incidents: tuple[float, Incidents] | None = None
        links = LinkIndexes(min(memory_bytes // BUFFER_PART // 2, link_index.ACCOUNT_BYTES_MAX))
        streams = max(1, min(memory_bytes // STREAM_BYTES, pages.STREAMS_MAX))
        stream_bytes = max(SORTED_BYTES_MIN, min((memory_bytes - BASE_BYTES) // 3, pages.STREAM_BYTES_MAX))
        self.caches = Caches(links, streams, stream_bytes)

    def run(self, task: Task) -> Reply:
        """Returns the task's last reply."""
        try:
            if isinstance(asked := task.question, Search):
                return self._search(task, asked)
            return self._verify(task, asked) if isinstance(asked, Verify) else self._count_usage(task, asked)
        except NeverMatches as error:
            return Failed(InvalidLookupAttributesException.code, str(error))
        except (MemoryError, ScratchFailed) as error:
            return self._too_large(task, str(error))
        except (OSError, SourceFailed, ObjectStoreUnfit) as error:
            # If the C library is the one to reach the memory limit, as when it opens a directory, Python raises an
            # OSError instead of a MemoryError. The store isn't at fault.
            is_out_of_memory = getattr(error, "errno", None) == errno.ENOMEM
            return self._too_large(task) if is_out_of_memory else _store_failure(error)

    def _too_large(self, task: Task, detail: str = "") -> Failed:
        detail = detail or f"it needs more than {self._memory_bytes >> 20} MiB, its share of the node's memory"
        text = TOO_MANY_FILES_TEXT if isinstance(task.question, Verify) else TOO_LARGE_TEXT
        return Failed(OperationNotPermittedException.code, text, detail)

    def _open(self, store: bytes | Bucket, *, is_patient: bool = True) -> Source:
        if self._source is not None:
            return self._source
        if isinstance(store, Bucket):
            bucket, loop = open_bucket(store), self._resources.enter_context(event_loop())
            prefetch_bytes, patience_s = self._memory_bytes // BUFFER_PART, PATIENCE_S if is_patient else 0
            self._source = BucketSource(bucket, loop, prefetch_bytes=prefetch_bytes, patience_s=patience_s)
        else:
            self._source = DirectorySource(Path(os.fsdecode(store)))
        return self._source

    def _search(self, task: Task, search: Search) -> Reply:
        kind = OperatorFiles if search.adds_custody and search.account != REGION_ACCOUNT else AccountFiles
        source = self._open(task.store, is_patient=False)  # Other searches wait, and a client can repeat a page.
        files = kind(source, task.region, search.account, uses_summaries=not search.request.no_summaries)
        try:
            return search_page(files, self.caches, search, seconds=task.seconds)
        except TrailChanged:
            return Failed(InvalidNextTokenException.code, CHANGED_TEXT)

    # The reports import their modules on demand, so that a search process starts sooner.

    def _count_usage(self, task: Task, asked: CountUsage) -> Reply:
        try:
            prices = load_prices(Path(os.fsdecode(task.prices))) if task.prices else None
        except (OSError, PricesMalformed) as error:
            return Failed(OperationNotPermittedException.code, PRICES_TEXT, str(error))
        sources, progress = [self._open(task.store)], ReportProgress()
        complete = asked.completeness.slowest if asked.only_complete else None
        trail = BilledTrail(
            sources,
            asked.account,
            progress,
            task.region,
            not asked.no_summaries,
            progress.update,
            by_owner=asked.by_owner,
            incidents=self._recent_incidents(sources, uses_summaries=not asked.no_summaries),
            calls_until=None if complete is None else datetime.fromtimestamp(complete[0], UTC),
        )
        now = datetime.fromtimestamp(asked.now, UTC)
        with open_scratch() as scratch:
            for name, part in usage_report(
                trail,
                scratch,
                now=now,
                prices=prices,
                known=asked.completeness,
                unreadable=lambda: len(progress.unreadable),
                only_month=asked.only_month,
            ):
                _send_part(name, part)
        return Finished()

    def _recent_incidents(self, sources: list[Source], *, uses_summaries: bool) -> Incidents:
        kept, now = self._incidents, time.monotonic()
        if kept is None or now > kept[0] + INCIDENTS_KEPT_S or kept[1].uses_summaries != uses_summaries:
            kept = self._incidents = now, Incidents(sources, uses_summaries=uses_summaries)
        return kept[1]

    def _verify(self, task: Task, asked: Verify) -> Reply:
        source = self._open(task.store)
        _send_part(VERIFICATION, verification_report(source, task.region, asked, ReportProgress().update))
        return Finished()


def _store_failure(error: Exception) -> Failed:
    if getattr(error, "errno", None) == errno.EACCES or "AccessDenied" in str(error):
        return Failed(OperationNotPermittedException.code, DENIED_TEXT, str(error))
    kind = ThrottlingException if THROTTLED in str(error) else KMSInternalException
    return Failed(kind.code, UNREADABLE_TEXT, str(error))


def _receive() -> Task:
    return msgspec.msgpack.decode(receive_message(), type=Task)


def _send(reply: Reply) -> None:
    send_message(msgspec.msgpack.encode(reply))


def _send_part(name: str, part: object) -> None:
    _send(ReportPart(name, zlib.compress(msgspec.msgpack.encode(part), 1)))


def main() -> None:
    gc.freeze()
    gc.set_threshold(100_000)  # Decoding creates many objects and no cycles.
    _send(Ready())
    task = _receive()
    yield_to_node(memory_bytes_max=task.memory_bytes)
    with ExitStack() as resources:
        worker = Worker(resources, task.memory_bytes)
        while True:
            _send(worker.run(task))
            if not has_message(CACHED_S):
                worker.caches.streams.clear()
            task = _receive()


if __name__ == "__main__":
    main()
