"""What processes of all kinds of nodes need: their log, an orderly end, and word of both to the service manager.

It imports no node, so that an HSM node starts without the code of the other kind.
"""

import gc
import logging
import signal
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol, TextIO

import structlog
import trio
from structlog.typing import EventDict, Processor, WrappedLogger

from keycluster.cli.common import service_manager

SWITCH_S: Final = 0.0001
"""How long a thread that comes back from the disk waits for a busy event loop. Python's 5 ms are many times what the
disk takes."""
COLLECTS_AFTER: Final = (5_000, 2)
"""New objects, and collections of them before older ones are visited. Python's 700 are what 64 requests have while they
wait for their records: it would visit each of them in vain, which takes a twentieth of their time."""


@dataclass(frozen=True, slots=True)
class Logging:
    """How this process logs, for its children to do the same."""

    level: str
    file: TextIO | None
    """None: stderr."""
    json: bool


def spare_collector() -> None:
    """Spares the garbage collector all that is there by now: modules, types and tables stay to the end. To visit them
    would stop the node for some tens of milliseconds at each full collection. Requests under way are spared too."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*COLLECTS_AFTER)


def set_up_logging(level: str, file: TextIO | None = None, *, json: bool = False) -> Logging:
    """Logs one line for each event, with its time, to stderr or `file`: `name=value` pairs, or JSON. Never logs local
    variables or the content of bytes."""
    settings, file = Logging(level, file, json), file or sys.stderr
    renderer: Processor = structlog.processors.LogfmtRenderer(
        key_order=["timestamp", "level", "event"], bool_as_flag=False
    )
    if json:
        renderer = structlog.processors.JSONRenderer()
    elif file.isatty():  # structlog's default tracebacks would show the values of local variables.
        renderer = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            _plain_values,
            *([] if file.isatty() and not json else [structlog.processors.format_exc_info]),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=structlog.PrintLoggerFactory(file=file),
        cache_logger_on_first_use=True,
    )
    return settings


def _plain_values(logger: WrappedLogger, method: str, event: EventDict) -> EventDict:
    """Replaces bytes by their length, because keys and plaintexts are bytes and might be logged by mistake. Joins lists
    with commas."""
    for name, value in event.items():
        if isinstance(value, (bytes, bytearray, memoryview)):
            event[name] = f"<{len(value)} bytes>"
        elif isinstance(value, (tuple, list, set, frozenset)):
            event[name] = ",".join(map(str, value))
    return event


class RunsUntilStopped(Protocol):
    """A node of either kind."""

    async def run(self, stop: trio.Event, task_status: trio.TaskStatus[None]) -> None: ...


async def run_until_signal(node: RunsUntilStopped, serves: Callable[[], bool]) -> None:
    """Runs the node until SIGINT or SIGTERM. `serves` says whether it answers callers now."""
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(stop_on_signal, stop)
        async with trio.open_nursery() as running:
            await running.start(node.run, stop)
            nursery.start_soon(service_manager.report, serves, stop)
        nursery.cancel_scope.cancel()


async def stop_on_signal(stop: trio.Event, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
    """Sets `stop` at SIGINT or SIGTERM."""
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        task_status.started()
        async for _ in signals:
            stop.set()
