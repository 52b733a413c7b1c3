"""Parsers of argument values that several commands take."""

import argparse
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, override

from keycluster.cli.common.output import CommandFailed
lazy from keycluster.cluster.schema.region.public_address import host_and_port
lazy from keycluster.cluster.wire.material_ids import MATERIAL_ID_FORM, is_material_id

_AGE: Final = re.compile(r"([0-9]{1,20})([smhdw])")
_UNIT_S: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
STANDARD_STREAM: Final = Path("-")
"""Compare it with `is`, because the file `./-` is an equal path."""


def path_or_stream(text: str) -> Path:
    """Parses a file argument for `files.open_source` or `files.written`, in which `-` is a standard stream."""
    return STANDARD_STREAM if text == "-" else Path(text)


def material_id(text: str) -> str:
    if not is_material_id(text.lower()):
        raise argparse.ArgumentTypeError(f"a key material's id has {MATERIAL_ID_FORM}")
    return text.lower()


def input_path(text: str) -> Path | None:
    """Parses --in, whose default, None, is standard input."""
    return None if text == "-" else Path(text)


PATH_TYPES: Final = (Path, path_or_stream, input_path)
"""The parsers of arguments that name a file."""


def pair(text: str) -> tuple[str, str]:
    """Splits KEY=VALUE. Raises CommandFailed."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise CommandFailed(f"'{text}' is not KEY=VALUE")
    return name, value


def context_of(texts: list[str]) -> dict[str, str] | None:
    """Parses KEY=VALUE options into an encryption context, or None if there are none. Raises CommandFailed."""
    return dict(map(pair, texts)) or None


def duration_seconds(text: str) -> int | None:
    """Parses a duration with a unit, such as 24h. Returns None for anything else."""
    found = _AGE.fullmatch(text)
    return None if found is None else int(found[1]) * _UNIT_S[found[2]]


def moment_of(text: str) -> datetime:
    """Parses an ISO 8601 date or time, or an age such as 24h. The default time zone is UTC."""
    try:
        if (age := duration_seconds(text)) is not None:
            return datetime.now(UTC) - timedelta(seconds=age)
        is_day = re.fullmatch(r"[0-9]{4}(-[0-9]{1,2}){2}", text)  # Unlike ISO 8601, this allows 2026-1-5.
        moment = datetime.strptime(text, "%Y-%m-%d") if is_day else datetime.fromisoformat(text)
        return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)
    except ValueError, OverflowError:
        example = "2026-12-20, 2026-12-20T04:00 or 24h (ago)"
        raise argparse.ArgumentTypeError(f"expected a date or a time, such as {example}, not {text[:40]!r}") from None


def end_of(text: str) -> datetime:
    """Like `moment_of`, but returns the end of the given day or second."""
    is_day = len(text) <= len("2026-12-20") and not _AGE.fullmatch(text)
    length = timedelta(days=1) if is_day else timedelta(seconds=1)
    return min(moment_of(text), datetime.max.replace(tzinfo=UTC) - length) + length


RECENT_USE: Final = "recent-use"
"""The risk that --accept-risk must name before recently used key material is disabled."""
OPERATOR_SCOPES: Final = ("read", "backup", "daily", "audit", "accounts", "custody")
"""The scopes that an operator can get by signing on."""


def whole_number(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected a whole number, not {text[:40]!r}") from None


def positive(text: str) -> int:
    if (number := whole_number(text)) < 1:
        raise argparse.ArgumentTypeError(f"expected 1 or more, not {text[:40]!r}")
    return number


def real_number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected a number, not {text[:40]!r}") from None


def public_url(text: str) -> str:
    """Parses a public address on the command line."""
    url = text.lower().removesuffix("/")
    try:
        host_and_port(url)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return url


class Noted(argparse.Action):
    """Stores an option's value, and notes that it was given. For a default that yields to a stored setting."""

    @override
    def __call__(self, parser: argparse.ArgumentParser, options: argparse.Namespace, value: Any, *_: Any) -> None:
        setattr(options, self.dest, value)
        setattr(options, f"given_{self.dest}", value)


def given(options: argparse.Namespace, name: str) -> Any:
    """Returns the value of a `Noted` option, or None if the command line omits it."""
    return getattr(options, f"given_{name}", None)
