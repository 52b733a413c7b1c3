"""Progress bars, on stderr if that is a terminal."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from keycluster.cli.common.output import Output

if TYPE_CHECKING:
    from rich.progress import ProgressColumn

Show = Callable[[int], None]
"""A progress callback. Takes the amount completed so far."""


@contextmanager
def byte_progress(title: str, total: int | None, output: Output) -> Iterator[Show]:
    """Shows progress in bytes."""
    if output.json or not sys.stderr.isatty():
        yield _show_nothing
        return
    from rich.progress import DownloadColumn, TransferSpeedColumn  # Imported only here, because it is slow.

    with _bar(title, total, DownloadColumn(), TransferSpeedColumn()) as show:
        yield show


@contextmanager
def file_progress(title: str, total: int | None, *, prints: bool) -> Iterator[Show]:
    """Shows progress in files. With `prints`, the bar is hidden if results would go to the same terminal."""
    if not sys.stderr.isatty() or (prints and sys.stdout is not None and sys.stdout.isatty()):
        yield _show_nothing
        return
    from rich.progress import MofNCompleteColumn, TimeRemainingColumn

    with _bar(title, total, MofNCompleteColumn(), TimeRemainingColumn()) as show:
        yield show


@contextmanager
def percent_progress(title: str, output: Output) -> Iterator[Show]:
    """Shows progress as a percentage."""
    if output.json or not sys.stderr.isatty():
        yield _show_nothing
        return
    from rich.progress import TaskProgressColumn, TimeRemainingColumn

    with _bar(title, 100, TaskProgressColumn(), TimeRemainingColumn()) as show:
        yield show


def _show_nothing(_done: int) -> None:
    return


@contextmanager
def _bar(title: str, total: int | None, *columns: "ProgressColumn") -> Iterator[Show]:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

    described = TextColumn("{task.description}")
    # By default rich would redirect standard output to the bar's terminal.
    with Progress(
        described, BarColumn(), *columns, console=Console(stderr=True), transient=True, redirect_stdout=False
    ) as bar:
        task = bar.add_task(title, total=total)
        yield lambda done: bar.update(task, completed=done)
