"""Logging, graceful shutdown and service manager notification for KMS and HSM node processes.

This module imports neither kind of node, so that an HSM node starts without loading the KMS node's code.
"""

import gc
import logging
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, TextIO, override

import structlog
import trio
from structlog.typing import EventDict, Processor, WrappedLogger

from keycluster.node.common.daemon import service_manager

SWITCH_S: Final = 0.0001
"""The GIL switch interval: the longest that a thread returning from disk I/O waits for a busy event loop. Python's
default of 5 ms is many times longer than the I/O itself."""
COLLECTS_AFTER: Final = (5_000, 2)
"""Garbage collector thresholds. With Python's lower default, requests that wait for their audit records trigger
collections, which free nothing."""
_JSON: Final = structlog.processors.JSONRenderer()


@dataclass(frozen=True, slots=True)
class Logging:
    """This process's logging settings, which its child processes inherit."""

    level: str
    file: TextIO | None
    """None means standard error."""
    json: bool


def spare_collector() -> None:
    """Freezes all existing objects and raises the garbage collector's thresholds.

    Modules, types and tables live until exit. Scanning them would pause the node for tens of milliseconds at each full
    collection. The higher thresholds avoid scanning requests in flight.
    """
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
        renderer = _JSON
    elif file.isatty():  # structlog's default tracebacks would show the values of local variables.
        renderer = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            _plain_values,
            *([] if file.isatty() and not json else [structlog.processors.format_exc_info]),
            partial(_render, renderer),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=structlog.PrintLoggerFactory(file=file),
        cache_logger_on_first_use=True,
    )
    client = logging.getLogger("keycluster.client")
    client.handlers = [_ForwardingHandler()]
    return settings


def _render(usual: Processor, logger: WrappedLogger, method: str, event: EventDict) -> Any:
    """Lines with an audit event's id are for a SIEM, so they are JSON in every format."""
    return (_JSON if "event_id" in event else usual)(logger, method, event)


class _ForwardingHandler(logging.Handler):
    """Passes on the client's warnings, which use the standard library's logging."""

    @override
    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError, ValueError):  # A closed log must not stop the client's task.
            structlog.get_logger().log(record.levelno, record.getMessage())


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
    """A KMS node or an HSM node."""

    async def run(self, stop: trio.Event, task_status: trio.TaskStatus[None]) -> None: ...


async def run_until_signal(node: RunsUntilStopped, serves: Callable[[], bool]) -> None:
    """Runs the node until SIGINT or SIGTERM. `serves` returns whether it is currently serving requests."""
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
