"""Formats values for pages, links and shell commands. Templates have all of these as filters or functions."""

import hashlib
import json
import re
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote, urlencode

import msgspec

from keycluster.reports.command_lines import cli as cli  # noqa: PLC0414

UNITS: Final = (("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))
MISSING: Final = "\N{EN DASH}"
DOT_SEGMENTS: Final = {".": "~.", "..": "~.."}
"""These are valid IAM names, but browsers remove them from a path, even if they are percent-encoded."""
EDITABLE_BYTES_MAX: Final = 28 << 10
"""White space counts against a key policy's limit of 32 KiB. The rest is for the user's additions."""
_CODE: Final = re.compile(r"`([\w-][\w ./:=-]*)`")


def url(path: str, /, *segments: object, **query: object) -> str:
    """Builds a link: `url("/keys", key_id, "grants", marker=marker)`. Empty query values are left out."""
    quoted = (quote(DOT_SEGMENTS.get(segment, segment), safe="") for segment in map(str, segments))
    joined = "/".join([path.rstrip("/"), *quoted]) or "/"
    encoded = urlencode({name: value for name, value in query.items() if value not in (None, "")}, doseq=True)
    return f"{joined}?{encoded}" if encoded else joined


def fingerprint(value: object) -> str:
    """Hashes plain values or dataclasses, so that a form can refer to the state that it showed."""
    return hashlib.sha256(json.dumps(msgspec.to_builtins(value)).encode()).hexdigest()[:32]


def timestamp(moment: float | None, pattern: str = "%Y-%m-%d %H:%M:%S UTC") -> str:
    """Formats Unix seconds in UTC."""
    return MISSING if moment is None else datetime.fromtimestamp(moment, UTC).strftime(pattern)


def duration(seconds: float) -> str:
    """Formats a duration in its largest unit, rounded down: `3 hours`."""
    unit, size = next(((unit, size) for unit, size in UNITS if seconds >= size), UNITS[-1])
    return plural(int(seconds // size), unit)


def ago(moment: float | None) -> str:
    """Formats Unix seconds relative to now: `3 hours ago` or `in 7 days`."""
    if moment is None:
        return "never"
    elapsed = time.time() - moment
    if abs(elapsed) < 5:
        return "just now"
    # Without the margin, a deadline set a moment ago for 7 days would read "in 6 days".
    return f"{duration(elapsed)} ago" if elapsed > 0 else f"in {duration(min(-elapsed * 1.001, -elapsed + 600))}"


def number(value: float | None) -> str:
    return MISSING if value is None else f"{value:,}"


def plural(count: int, noun: str, nouns: str = "") -> str:
    """Formats a count with its noun: `1 key`, `2,000 keys`."""
    return f"{count:,} {noun if count == 1 else nouns or noun + 's'}"


def size(count: float | None) -> str:
    """Formats a number of bytes: `1.5 MiB`."""
    if count is None:
        return MISSING
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:,.0f} {unit}" if unit == "B" or count >= 10 else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:,.1f} TiB"


def pretty_json(value: object) -> str:
    """Indents a JSON document, or a value as JSON. A string that isn't JSON is returned unchanged."""
    if not isinstance(value, str):
        return json.dumps(msgspec.to_builtins(value), indent=2, ensure_ascii=False)
    try:
        return msgspec.json.format(value, indent=2)
    except msgspec.DecodeError, RecursionError:
        return value


def editable_policy(stored: str) -> str:
    """Lays out a key policy of one line, as far as its size allows. One of several lines keeps its author's layout."""
    if "\n" in stored:
        return stored
    if len((indented := pretty_json(stored)).encode()) <= EDITABLE_BYTES_MAX:
        return indented
    text = stored
    with suppress(msgspec.DecodeError, KeyError, RecursionError):
        statements = msgspec.json.decode(stored, type=dict[str, msgspec.Raw])["Statement"]
        lines = b",\n".join(map(bytes, msgspec.json.decode(statements, type=list[msgspec.Raw])))
        text = stored.encode().replace(bytes(statements), b"[\n" + lines + b"\n]", 1).decode()
    return text if len(text.encode()) <= EDITABLE_BYTES_MAX else stored


def code_spans(message: str) -> list[str]:
    """Splits a message that was written for a terminal at its backticks. Every second part is a command or a name."""
    return _CODE.split(str(message))
