"""Runs access reviews in the background, because a large account's takes longer than a page may."""

from dataclasses import dataclass, field
from typing import Final

import structlog
import trio

from keycluster.client.errors import KeyclusterError
from keycluster.console.failures import Failure, failure_of
from keycluster.console.forms import BadInput
from keycluster.console.page import Page
from keycluster.review.findings import AccessReview, Thresholds
from keycluster.review.report import review_account
from keycluster.review.snapshot import read_snapshot

JOBS_MAX: Final = 32
ACCOUNT_JOBS_MAX: Final = 4
RUN_S_MAX: Final = 900.0
KEEP_S: Final = 1_800.0
TOO_SLOW: Final = Failure(504, "The review took too long", "Run `keycluster account review`, which has no time limit.")
BROKEN: Final = Failure(500, "The review had an internal error", "The console's log has the details.")

_log = structlog.get_logger()


@dataclass(slots=True, repr=False)
class ReviewJob:
    account: str
    progress: str = "Starting"
    result: AccessReview | None = None
    failure: Failure | None = None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    @property
    def is_running(self) -> bool:
        return self.result is None and self.failure is None


class ReviewJobs:
    """Each session's latest review of an account. Only that session can read it."""

    def __init__(self) -> None:
        self._jobs: dict[str, ReviewJob] = {}
        self._nursery: trio.Nursery

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def of(self, page: Page) -> ReviewJob | None:
        return self._jobs.get(_name(page))

    def start(self, page: Page) -> None:
        """Replaces the session's finished review, or else the oldest finished one that is over a limit.

        Raises `BadInput` if too many are running.
        """
        own, account = self.of(page), page.caller.account
        if own is not None and own.is_running:
            return
        self._drop(_name(page))
        of_account = [name for name, job in self._jobs.items() if job.account == account]
        for names, limit in ((of_account, ACCOUNT_JOBS_MAX), (self._jobs, JOBS_MAX)):
            if len(names) >= limit:
                finished = next((name for name in names if not self._jobs[name].is_running), None)
                if finished is None:
                    raise BadInput(f"{limit} reviews are running already. Try again when one has finished.")
                self._drop(finished)
        job = self._jobs[_name(page)] = ReviewJob(account)
        self._nursery.start_soon(self._run_and_keep, page, job)

    def _drop(self, name: str) -> None:
        if (job := self._jobs.pop(name, None)) is not None:
            job.scope.cancel()

    async def _run_and_keep(self, page: Page, job: ReviewJob) -> None:
        with job.scope:
            with trio.move_on_after(RUN_S_MAX):
                await _review(page, job)
            if job.is_running:
                job.failure = TOO_SLOW
            await trio.sleep(KEEP_S)
            self._drop(_name(page))


def _name(page: Page) -> str:
    return f"{page.session.csrf_token} {page.audited}"


async def _review(page: Page, job: ReviewJob) -> None:
    def note(text: str) -> None:
        job.progress = text

    def note_in_thread(text: str) -> None:
        trio.from_thread.check_cancelled()
        note(text)

    try:
        snapshot = await read_snapshot(page.client, note)
        job.result = await trio.to_thread.run_sync(review_account, snapshot, Thresholds(), note_in_thread)
    except KeyclusterError as error:
        job.failure = failure_of(error)
    except Exception:  # noqa: BLE001  # One account's data must not stop the console.
        _log.exception("review failed")
        job.failure = BROKEN
