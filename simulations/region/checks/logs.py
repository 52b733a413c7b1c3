"""Captures the product's log lines during a run, with node and virtual time, and identifies those that indicate a
bug."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import structlog
import trio
from structlog.typing import EventDict, WrappedLogger

from keycluster.simulations.disk import DiskGone
from keycluster.simulations.region.environment.process import process_of

INFO: Final = 20

TakeLine = Callable[[str, str, str, Mapping[str, Any]], None]
"""A callback that takes the node, the level, the event and the line's other fields."""

_FAULTS_OF_OURS: Final = (
    ("actor failed and is restarted", ""),
    ("peer's stream closed", "undecodable"),
    ("refused", "Error at "),  # `dispatch.py` logs an unexpected exception like this.
    ("refused", "Exception at "),
)
"""Log lines that indicate a bug, as pairs of an event and a substring of the line's fields."""


@contextmanager
def captured_logs(take: TakeLine) -> Iterator[None]:
    """Sends all log lines of the product to `take` and nowhere else. Restores structlog afterwards."""
    before = structlog.get_config()

    def capture(_logger: WrappedLogger, method: str, event: EventDict) -> EventDict:
        take(_lane(), method, str(event.pop("event")), event)
        raise structlog.DropEvent

    structlog.configure(
        processors=[capture],
        wrapper_class=structlog.make_filtering_bound_logger(INFO),
        cache_logger_on_first_use=False,
    )
    try:
        yield
    finally:
        structlog.configure(**before)


def is_fault_of_ours(level: str, event: str, rest: Mapping[str, Any]) -> bool:
    """Whether a log line indicates a bug in the product, regardless of the faults that were injected."""
    if level in ("error", "critical", "exception"):
        return True
    text = _text(rest)
    if DiskGone.__name__ in text:  # The line was logged as the machine crashed.
        return False
    return any(event == suspicious and part in text for suspicious, part in _FAULTS_OF_OURS)


def line_of(event: str, rest: Mapping[str, Any]) -> str:
    return f"{event} {_text(rest)}".strip()


def _text(rest: Mapping[str, Any]) -> str:
    return " ".join(f"{name}={value}" for name, value in sorted(rest.items()))


def _lane() -> str:
    """Returns the name of the node whose process is logging."""
    try:
        process = process_of(trio.lowlevel.current_task())
    except RuntimeError:  # No task is running, so this is a callback of the wire.
        return "wire"
    return process.name.partition("/")[0] if process is not None else "region"
