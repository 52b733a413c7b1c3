"""Parsers of argument values that several commands take."""

import argparse
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from keycluster.cli.common.output import CommandFailed

if TYPE_CHECKING:
    pass


def pair(text: str) -> tuple[str, str]:
    """Splits KEY=VALUE. Raises CommandFailed."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise CommandFailed(f"'{text}' is not KEY=VALUE")
    return name, value


def context_of(texts: list[str]) -> dict[str, str] | None:
    """Parses KEY=VALUE options into an encryption context, or None if there are none. Raises CommandFailed."""
    return dict(map(pair, texts)) or None


def moment_of(text: str) -> datetime:
    """Parses an ISO 8601 date or time. The default time zone is UTC."""
    try:
        moment = datetime.fromisoformat(text)
        return moment.replace(tzinfo=UTC) if moment.tzinfo is None else moment.astimezone(UTC)
    except (ValueError, OverflowError):
        example = "2026-12-20 or 2026-12-20T04:00"
        raise argparse.ArgumentTypeError(f"expected a date or a time, such as {example}, not {text[:40]!r}") from None
