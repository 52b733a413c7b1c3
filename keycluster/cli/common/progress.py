"""Progress bars, on stderr if that is a terminal."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final

lazy from rich.console import Console
lazy from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    TaskProgressColumn,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)

from keycluster.cli.common.output import Output

Show = Callable[[int], None]
"""A progress callback. Takes the amount completed so far."""
ShowWithTotal = Callable[[int, int], None]
"""A progress callback that also takes the total, for work that learns it only after it has begun."""

LINE_EVERY_S: Final = 10.0


@contextmanager
def byte_progress(title: str, total: int | None, output: Output) -> Iterator[Show]:
    """Shows progress in bytes."""
    if output.json or not sys.stderr.isatty():
        yield _show_nothing
        return
    with _bar(title, total, DownloadColumn(), TransferSpeedColumn()) as show:
        yield lambda done: show(done, total)


@contextmanager
def file_progress(title: str, total: int | None, *, prints: bool) -> Iterator[Show]:
    """Shows progress in files. With `prints`, the bar is hidden if results would go to the same terminal."""
    if not sys.stderr.isatty() or (prints and sys.stdout is not None and sys.stdout.isatty()):
        yield _show_nothing
        return
    with _bar(title, total, MofNCompleteColumn(), TimeRemainingColumn()) as show:
        yield lambda done: show(done, total)


def logged_file_progress(title: str, output: Output) -> AbstractContextManager[ShowWithTotal]:
    return logged_progress(title, "files", output)


@contextmanager
def logged_progress(title: str, unit: str, output: Output, *, is_hidden: bool = False) -> Iterator[ShowWithTotal]:
    """Shows progress as a count. Without a terminal, as under `ssh` or `kubectl exec`, it prints lines instead."""
    if is_hidden:
        yield lambda _done, _total: None
        return
    if sys.stderr.isatty():
        with _bar(title, None, MofNCompleteColumn(), TimeRemainingColumn()) as show:
            yield show
        return
    printed = time.monotonic()

    def print_line(done: int, total: int) -> None:
        nonlocal printed
        if not output.json and time.monotonic() - printed >= LINE_EVERY_S:  # With --json, scripts parse stderr too.
            printed = time.monotonic()
            print(f"{title}: {done:,} of {total:,} {unit}", file=sys.stderr, flush=True)

    yield print_line


@contextmanager
def percent_progress(title: str, output: Output) -> Iterator[Show]:
    """Shows progress as a percentage."""
    if output.json or not sys.stderr.isatty():
        yield _show_nothing
        return
    with _bar(title, 100, TaskProgressColumn(), TimeRemainingColumn()) as show:
        yield lambda done: show(done, 100)


def _show_nothing(_done: int) -> None:
    return


@contextmanager
def _bar(title: str, total: int | None, *columns: ProgressColumn) -> Iterator[Callable[[int, int | None], None]]:
    described = TextColumn("{task.description}")
    # By default rich would redirect standard output to the bar's terminal.
    with Progress(
        described, BarColumn(), *columns, console=Console(stderr=True), transient=True, redirect_stdout=False
    ) as bar:
        task = bar.add_task(title, total=total)
        yield lambda done, total: bar.update(task, completed=done, total=total)
