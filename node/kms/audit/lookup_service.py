"""Serves searches, usage reports and verification of the delivered trail, from helper processes.

Decompressing and parsing hold the GIL, so none of it happens in the node's own process. One long-lived helper runs
searches, a page at a time, and accounts take turns. A report reads all of an account's files, so it is computed in the
background by another helper, and cached. Callers get the cached report while a newer one is computed.
"""

import math
import os
import zlib
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import msgspec
import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.environment import Bucket, Disk, HelperFailed, HelperProcess, LookupLimits
from keycluster.cluster.wire.errors import (
    KmsError,
    KMSInternalException,
    OperationNotPermittedException,
    ThrottlingException,
    error_of,
)
from keycluster.cluster.wire.trail import ReportStatus
from keycluster.node.common.concurrency.actors import PendingReply
from keycluster.node.kms.audit import gaps
from keycluster.node.kms.audit.lookup_messages import (
    HELPER,
    MERGE_HELPER,
    UNREADABLE_TEXT,
    VERIFICATION,
    Completeness,
    CountUsage,
    Failed,
    Finished,
    MergeStep,
    MergeTask,
    Progress,
    Reply,
    ReportPart,
    Search,
    SearchPage,
    Task,
    TrailRequest,
    Verify,
)
from keycluster.node.kms.audit.stores import OBJECTS_FOLDER, left_behind
from keycluster.node.kms.audit.summaries.merge_schedule import DAY_HOURS
from keycluster.node.kms.config import NodeConfig

log = structlog.get_logger(__name__)

PAGE_S: Final = 0.4
"""The time after a request's arrival at which its search stops opening files."""
PAGE_S_MAX: Final = 60.0
"""A search process that takes this long for a page is killed: its store hangs."""
IDLE_S: Final = 3_600.0
"""The search process exits after this long without a request, which frees its cache."""
REPORT_WAIT_S: Final = 0.6
"""The time for which a request waits for a report in progress."""
REPORT_S_MAX: Final = 900.0
REPORTS_WAITING_MAX: Final = 64
FRESH_S_MIN: Final = 10.0
FRESH_FACTOR: Final = 10
"""A report is recomputed only after this many times the time that it took."""
BURST_S: Final = 600.0
"""An account has many usage reports, by month and by owner. Their pauses add up, and delay the next beyond this sum."""
LINGER_S: Final = 2.0
"""A report's process waits this long for another. Starting one takes longer than a small account's bill."""
_ENTRY_BYTES: Final = 1_024

OWN_FILES_TEXT: Final = (
    "This node reads only the audit files that it delivered itself, so the result would be incomplete. "
    "The region's operators must give all nodes the same bucket or directory, with `objects` in [audit]."
)
FAILED_TEXT: Final = "The audit trail could not be read on this node."

_REPLY: Final = msgspec.msgpack.Decoder[Reply](Reply)

OpenHelper = Callable[[str], AbstractAsyncContextManager[HelperProcess]]


class ReportParts(Struct, frozen=True):
    """The response to `CountUsage` and `Verify`. A part is absent if there is no report, or no such part in it."""

    status: ReportStatus
    parts: dict[str, bytes]

    def part[T](self, name: str, kind: type[T]) -> T | None:
        content = self.parts.get(name)
        return None if content is None else msgspec.msgpack.decode(zlib.decompress(content), type=kind)


@dataclass(slots=True)
class _Report:
    """One account's cached report of one kind, and the computation of the next."""

    days: int
    """The `Verify.days` of the report, or 0 for usage."""
    parts: dict[str, bytes] = field(default_factory=dict)
    size: int = _ENTRY_BYTES
    computed_at: float | None = None
    failure: Failed | None = None
    yields_until: float = -math.inf
    """The report isn't refreshed before this time, because a caller is polling for a report of other days."""
    running: trio.Event | None = None
    """Set when the running computation ends. None if no computation is running."""
    progress: Progress = field(default_factory=lambda: Progress(0, 0))


_ReportName = tuple[object, ...]
_QueuedReport = tuple[CountUsage | Verify, _Report, PendingReply[tuple[dict[str, bytes] | Failed, float]]]
"""A question, its entry in the cache, and its result with the seconds that the computation took."""
_QueuedSearch = tuple[Search, float, PendingReply[Reply]]
"""A search, its time of arrival, and its result."""


class _ReportSchedule:
    """Paces the computation of reports, so that polling can't keep a core busy.

    Each computation is followed by a pause of that report. Reports that share a *budget* (`_budget_of`) are computed
    one at a time, or two accounts' months could fill the queue. Their pauses also add up: see `BURST_S`.
    """

    def __init__(self) -> None:
        self._running_budgets: set[_ReportName] = set()
        self._paused_until: dict[_ReportName, float] = {}
        """The end of each report's pause, by `_name_of`. A pause outlasts a replaced or evicted report."""
        self._busy_until: dict[_ReportName, float] = {}
        """The end of the sum of pauses, by budget."""

    def is_due(self, question: CountUsage | Verify, now: float) -> bool:
        busy_until = self._busy_until.get(_budget_of(question), now)
        return now >= max(self._paused_until.get(_name_of(question), now), busy_until - BURST_S)

    def try_start(self, question: CountUsage | Verify) -> bool:
        """Returns False while another report of the same budget is running. Raises ThrottlingException."""
        if (budget := _budget_of(question)) in self._running_budgets:
            return False
        if len(self._running_budgets) >= REPORTS_WAITING_MAX:
            raise ThrottlingException("Too many audit reports are waiting at this node.")
        self._running_budgets.add(budget)
        return True

    def pause(self, question: CountUsage | Verify, now: float, *, took_s: float) -> None:
        budget, pause_s = _budget_of(question), FRESH_FACTOR * took_s
        self._busy_until = {name: until for name, until in self._busy_until.items() if until > now}
        self._busy_until[budget] = self._busy_until.get(budget, now) + pause_s
        self._paused_until = {name: until for name, until in self._paused_until.items() if until > now}
        self._paused_until[_name_of(question)] = now + max(FRESH_S_MIN, pause_s)

    def finish(self, question: CountUsage | Verify) -> None:
        self._running_budgets.remove(_budget_of(question))


class TrailLookup:
    """Reads the trail for all of a node's request servers. `run` must be running."""

    def __init__(
        self,
        config: NodeConfig,
        open_helper: OpenHelper | None,
        limits: LookupLimits,
        *,
        members: Callable[[], int],
        disk: Disk | None = None,
    ) -> None:
        """`members` returns the number of the region's nodes. `disk` has the node's data directory."""
        self._config = config
        self._disk = disk
        self._open_helper = open_helper
        self._limits = limits
        self._members = members
        self._send_search, self._searches = trio.open_memory_channel[_QueuedSearch](0)
        self._send_report, self._due_reports = trio.open_memory_channel[tuple[CountUsage | Verify, _Report]](
            REPORTS_WAITING_MAX
        )
        self._send_turn, self._turns = trio.open_memory_channel[_QueuedReport](0)
        self._locks = WeakValueDictionary[tuple[str, str], trio.Lock]()
        self._reports: dict[_ReportName, _Report] = {}
        """The reports by account and kind, least recently used first."""
        self._schedule = _ReportSchedule()
        self._report_slots = trio.Semaphore(limits.reports)

    async def ask(self, question: bytes) -> bytes:
        """Takes an encoded `TrailRequest`. Returns an encoded `SearchPage` or `ReportParts`. Raises KmsError."""
        asked: TrailRequest = msgspec.msgpack.decode(question, type=TrailRequest)
        if self._open_helper is None:
            raise OperationNotPermittedException(FAILED_TEXT, detail="this node can't start helper processes")
        if self._disk is not None and not isinstance(asked, Verify):
            found = await self._disk.run(partial(left_behind, self._config, self._disk))
            asked = replace(asked, completeness=replace(asked.completeness, gaps=(*asked.completeness.gaps, *found)))
        answer = await (self._search(asked) if isinstance(asked, Search) else self._report(asked))
        return msgspec.msgpack.encode(answer)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_searches)
            for _ in range(self._limits.reports):
                nursery.start_soon(self._run_reports)
            task_status.started()
            async for question, report in self._due_reports:
                nursery.start_soon(self._refresh, question, report)

    async def merge_summaries(self, day: int, until_hour: int) -> str | None:
        """Implements `merge_schedule.Merge`.

        The process takes a report's turn, and so its share of the memory. It gives way to a waiting report after any
        account, and another one continues from there.
        """
        config, failure = self._config, ""
        # A node's own directory may later be copied into a shared store, where its files wouldn't be the whole day's.
        closes = until_hour == DAY_HOURS and config.audit.objects is not None
        task = MergeTask(config.region, self._place(), day, until_hour, self._limits.process_bytes, closes, config.node)
        try:
            while True:
                async with self._report_slots, self._helper(MERGE_HELPER) as helper:
                    with trio.fail_after(REPORT_S_MAX) as limit:
                        await helper.send(msgspec.msgpack.encode(task))
                        while True:
                            step = msgspec.msgpack.decode(await helper.receive(), type=MergeStep)
                            failure, limit.relative_deadline = step.failure or failure, REPORT_S_MAX
                            if not step.account:
                                return failure or None
                            if self._report_slots.statistics().tasks_waiting:
                                task = replace(task, after=step.account)
                                break
        except HelperFailed as error:
            return str(error)
        except trio.TooSlowError:
            return f"an account's day takes more than {REPORT_S_MAX / 60:.0f} minutes"

    def _place(self) -> bytes | Bucket:
        store = self._config.audit.objects or self._config.data / OBJECTS_FOLDER
        return store if isinstance(store, Bucket) else os.fsencode(store)

    def _own_files_only(self) -> bool:
        return self._config.audit.objects is None and self._members() > 1

    def _lock(self, account: str, work: str) -> trio.Lock:
        return self._locks.setdefault((account, work), trio.Lock())

    def _task(self, question: TrailRequest, seconds: float = 0.0) -> bytes:
        config, place, prices = self._config, self._place(), self._config.audit.prices
        return msgspec.msgpack.encode(
            Task(config.region, place, question, self._limits.process_bytes, seconds, os.fsencode(prices or ""))
        )

    def _helper(self, module: str = HELPER) -> AbstractAsyncContextManager[HelperProcess]:
        if self._open_helper is None:
            raise HelperFailed("this node can't start helper processes")
        return self._open_helper(module)

    async def _search(self, search: Search) -> SearchPage:
        own_files_only, node = self._own_files_only(), self._config.node
        if own_files_only and search.needs_all_files:
            raise OperationNotPermittedException(OWN_FILES_TEXT)
        if search.previous_node not in ("", node):  # Retryable, so the client fails over until it reaches that node.
            raise KMSInternalException(f"This search continues only at node {search.previous_node}.")
        if own_files_only:  # The other nodes' reports are about files that this node can't read.
            search = replace(search, completeness=replace(search.completeness, slowest=None), own_files_only=True)
        result, arrived = PendingReply[Reply](), trio.current_time()
        async with self._lock(search.account, "search"):  # With one search of each in the queue, accounts alternate.
            await self._send_search.send((search, arrived, result))
            page = await result.wait()
        if not isinstance(page, SearchPage):
            raise _error_of(page)
        return replace(page, response=replace(page.response, node=node, own_files_only=own_files_only))

    async def _run_searches(self) -> None:
        """Starts the search process on demand, and again after it has failed, been idle, or kept old credentials."""
        queued: _QueuedSearch | None = None
        while True:
            queued = queued or await self._searches.receive()
            try:
                async with self._helper() as helper:
                    with trio.fail_after(PAGE_S_MAX):
                        await helper.receive()  # `Ready`.
                    while queued is not None and not helper.is_outdated:
                        search, arrived, result = queued
                        with trio.fail_after(PAGE_S_MAX):
                            await helper.send(self._task(search, PAGE_S - (trio.current_time() - arrived)))
                            result.answer(_REPLY.decode(await helper.receive()))
                        queued = None
                        with trio.move_on_after(IDLE_S):
                            queued = await self._searches.receive()
            except (HelperFailed, trio.TooSlowError) as error:
                if queued is not None:
                    queued[2].answer(Failed(KMSInternalException.code, FAILED_TEXT, str(error) or "timed out"))
                    queued = None

    async def _report(self, question: CountUsage | Verify) -> ReportParts:
        """Starts a computation if one is due, waits for it briefly, and returns the cached report."""
        own_files_only = self._own_files_only()
        if isinstance(question, Verify) and own_files_only:  # Other nodes' files would be reported as missing.
            raise OperationNotPermittedException(OWN_FILES_TEXT)
        if isinstance(question, CountUsage) and own_files_only:
            known = (gaps.own_files_only(self._config.node), *question.completeness.gaps)
            question = replace(question, completeness=Completeness(gaps=known))
        # A later page of a report starts no computation, so that the pages fit together.
        may_refresh = isinstance(question, Verify) or question.may_refresh
        report, is_deferred = self._start_if_due(question, may_refresh=may_refresh)
        if may_refresh and report.running is not None:
            with trio.move_on_after(REPORT_WAIT_S):
                await report.running.wait()
        return self._response(question, report, is_deferred=is_deferred, own_files_only=own_files_only)

    def _start_if_due(self, question: CountUsage | Verify, *, may_refresh: bool) -> tuple[_Report, bool]:
        """Returns the cache's entry, and whether its computation is due but must wait for another of its budget."""
        name, days, now = _name_of(question), _days_of(question), trio.current_time()
        report = self._reports[name] = self._reports.pop(name, _Report(days))  # Now the most recently used.
        if report.days != days:
            report.yields_until = now + FRESH_S_MIN
        is_yielding = report.days == days and now < report.yields_until
        if not may_refresh or report.running is not None or is_yielding or not self._schedule.is_due(question, now):
            return report, False
        if not self._schedule.try_start(question):
            return report, True
        if report.days != days:
            report = self._reports[name] = _Report(days)
        report.running, report.progress = trio.Event(), Progress(0, 0)
        self._send_report.send_nowait((question, report))
        return report, False

    def _response(
        self, question: CountUsage | Verify, report: _Report, *, is_deferred: bool, own_files_only: bool
    ) -> ReportParts:
        # An account has one cached verification. If that is of other days, neither its result nor its failure applies.
        is_asked_for = report.days == _days_of(question)
        is_running = report.running is not None or is_deferred
        if report.failure is not None and not is_running and is_asked_for:
            raise _error_of(report.failure)
        progress = report.progress if is_asked_for else Progress(0, 0)
        status = ReportStatus(
            node=self._config.node,
            computed_at=report.computed_at if is_asked_for else None,
            is_running=is_running or report.computed_at is None or not is_asked_for,
            files_read=progress.files_read,
            files_total=progress.files_total,
            own_files_only=own_files_only,
        )
        names = question.parts if isinstance(question, CountUsage) else (VERIFICATION,) if is_asked_for else ()
        return ReportParts(status, {name: report.parts[name] for name in names if name in report.parts})

    async def _refresh(self, question: CountUsage | Verify, report: _Report) -> None:
        try:
            async with self._lock(question.account, "report"):
                result = PendingReply[tuple[dict[str, bytes] | Failed, float]]()
                await self._send_turn.send((question, report, result))
                outcome, seconds = await result.wait()
            if isinstance(outcome, Failed) and outcome.message == UNREADABLE_TEXT:
                seconds = 0  # Otherwise two minutes of SlowDown would keep the failure cached for twenty more.
            self._schedule.pause(question, trio.current_time(), took_s=seconds)
            if isinstance(outcome, Failed):
                log.warning("an audit report failed", account=question.account, why=outcome.detail or outcome.message)
                report.failure, report.parts, report.computed_at = outcome, {}, None
            else:
                report.failure, report.parts, report.computed_at = None, outcome, question.now
            report.size = _ENTRY_BYTES + sum(map(len, report.parts.values()))
            self._evict()
        finally:
            self._schedule.finish(question)
            running, report.running = report.running, None
            if running is not None:
                running.set()

    async def _run_reports(self) -> None:
        """Computes one report at a time. Reports that follow each other closely share a process."""
        async for queued in self._turns:
            async with self._report_slots:
                await self._compute_some(queued)

    async def _compute_some(self, first: _QueuedReport) -> None:
        queued: _QueuedReport | None = first
        begun = trio.current_time()
        try:
            async with self._helper() as helper:
                while queued is not None:
                    question, report, result = queued
                    with trio.fail_after(REPORT_S_MAX):
                        outcome = await self._compute(helper, question, report)
                    result.answer((outcome, trio.current_time() - begun))
                    queued, is_awaited = None, self._report_slots.statistics().tasks_waiting
                    if not (isinstance(outcome, Failed) or helper.is_outdated or is_awaited):
                        with trio.move_on_after(LINGER_S):
                            queued, begun = await self._turns.receive(), trio.current_time()
        except trio.TooSlowError:
            text = f"The report takes more than {REPORT_S_MAX / 60:.0f} minutes. Ask an operator to compute it."
            failure = Failed(OperationNotPermittedException.code, text)
        except HelperFailed as error:
            failure = Failed(KMSInternalException.code, FAILED_TEXT, str(error))
        if queued is not None:
            queued[2].answer((failure, trio.current_time() - begun))

    async def _compute(
        self, helper: HelperProcess, question: CountUsage | Verify, report: _Report
    ) -> dict[str, bytes] | Failed:
        parts: dict[str, bytes] = {}
        await helper.send(self._task(question))
        while True:
            match _REPLY.decode(await helper.receive()):
                case Progress() as progress:
                    report.progress = progress
                case ReportPart(name, content):
                    parts[name] = content
                case Failed() as failure:
                    return failure
                case Finished():
                    return parts

    def _evict(self) -> None:
        """Drops the least recently used reports beyond the cache's limit, except reports being computed."""
        excess = sum(report.size for report in self._reports.values()) - self._limits.cache_bytes
        for name, report in list(self._reports.items()):
            if excess > 0 and report.running is None:
                excess -= report.size
                del self._reports[name]


def _name_of(question: CountUsage | Verify) -> _ReportName:
    """A caller who distrusts summaries must not get a cached report that was counted from them."""
    if isinstance(question, Verify):
        return (question.account,)
    return question.account, question.no_summaries, question.only_month, question.by_owner, question.only_complete


def _budget_of(question: CountUsage | Verify) -> _ReportName:
    return (
        (question.account,)
        if isinstance(question, Verify)
        else (question.account, question.no_summaries, question.is_audit)
    )


def _days_of(question: CountUsage | Verify) -> int:
    return question.days if isinstance(question, Verify) else 0


def _error_of(reply: Reply) -> KmsError:
    if not isinstance(reply, Failed):
        return KMSInternalException(FAILED_TEXT, detail=f"unexpected {type(reply).__name__} from the helper process")
    error = error_of(reply.code, reply.message)
    error.detail = reply.detail
    return error
