"""A node's log format, and the secrets that it leaves out."""

import io
import json

import pytest
import structlog

from keycluster.node.common.daemon.server_process import set_up_logging


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("file", [io.StringIO(), Terminal()], ids=["file", "terminal"])
def test_logs_show_no_secrets(file: io.StringIO) -> None:
    """Bytes appear as their length, and exceptions without local variables. Each line has a time, level and event."""
    set_up_logging("info", file)
    try:
        log = structlog.get_logger("test")
        log.debug("not this")
        log.info("by mistake", key=b"material of a key")
        try:
            secret = "material of " + "another"
            log.info("never", length=len(secret) // 0)
        except ZeroDivisionError:
            log.warning("a fault", exc_info=True)
    finally:
        structlog.reset_defaults()
    text = file.getvalue()
    assert "material of a" not in text
    assert "<17 bytes>" in text
    assert "ZeroDivisionError" in text
    assert "not this" not in text
    assert "by mistake" in text


def test_json_logs_are_json() -> None:
    """Each line is one object, with the same safeguards."""
    file = io.StringIO()
    set_up_logging("info", file, json=True)
    try:
        log = structlog.get_logger("test")
        log.info("peers", nodes=("n1", "n2"), key=b"material", count=2)
        try:
            int("no number")
        except ValueError:
            log.warning("a fault", exc_info=True)
    finally:
        structlog.reset_defaults()
    first, second = map(json.loads, file.getvalue().splitlines())
    assert first.pop("timestamp")
    assert first == {"event": "peers", "level": "info", "nodes": "n1,n2", "key": "<8 bytes>", "count": 2}
    assert "no number" in second["exception"]
