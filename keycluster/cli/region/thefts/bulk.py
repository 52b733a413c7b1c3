"""Makes one call for each of many keys or accounts, with progress."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import anyio

from keycluster.cli.common.output import CommandFailed, DetailedFailure, Output
from keycluster.cli.common.progress import logged_progress
from keycluster.cli.common.secret_delivery import is_stop_requested
from keycluster.client import errors
from keycluster.client.renewal import REJECTIONS
from keycluster.reports.bulk_change import BulkChange

IN_FLIGHT: Final = 16
"""Enough to share the log's syncs, and few enough to leave room for the region's other writes."""

Refusals = dict[str, errors.KmsError]


async def for_each(
    subjects: Sequence[str],
    call: Callable[[str], Awaitable[object]],
    *,
    work: str,
    change: BulkChange,
    output: Output,
    in_flight: int = IN_FLIGHT,
) -> Refusals:
    """Returns the errors that concern one subject. Any other ends the loop, because the next calls would get it too.

    `work` names a call in front of its subject, as in "rotate key".
    """
    refusals: Refusals = {}
    failures: list[Exception] = []
    left, finished = iter(subjects), 0
    change.plan(f"{work} {subject}" for subject in subjects)

    async def make_calls() -> None:
        nonlocal finished
        while not failures and not is_stop_requested() and (subject := next(left, None)) is not None:
            try:
                await call(subject)
                change.finish(f"{work} {subject}")
            except (errors.KeyclusterError, CommandFailed, OSError) as error:
                if isinstance(error, errors.KmsError) and _concerns_one(error):
                    refusals[subject] = error
                else:
                    failures.append(error)
            finished += 1
            show(finished, len(subjects))

    with logged_progress(work, "calls", output) as show:
        async with anyio.create_task_group() as group:
            for _ in range(in_flight):
                group.start_soon(make_calls)
    if failures:
        raise failures[0]
    return refusals


def _concerns_one(error: errors.KmsError) -> bool:
    return not error.retryable and not isinstance(error, (errors.AccessDeniedException, *REJECTIONS))


def require_none_left(left: Mapping[str, object], message: str, *, hint: str) -> None:
    """Raises CommandFailed with a line for each subject and its reason, if there are any."""
    if left:
        remaining = [f"{subject}: {reason}" for subject, reason in sorted(left.items())]
        raise DetailedFailure(message, {"remaining": remaining}, hint=hint)
