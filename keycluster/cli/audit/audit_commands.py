"""`keycluster audit …` and its `query` command, which reads delivered files and needs no running region."""

import argparse
import itertools
import json
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Final

from keycluster.cli.audit import verify
from keycluster.cli.common.arguments import end_of, moment_of, positive
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, printable
from keycluster.cli.common.trail_files import MISTAKEN, add_places, listing, open_sources, readings, word

if TYPE_CHECKING:
    from keycluster.node.audit_tools.reading.events import Event
    from keycluster.node.audit_tools.reading.files import Period
    from keycluster.node.audit_tools.reading.query import MatchedRecord, Query
    from keycluster.node.audit_tools.reading.sources import Source

COLUMNS: Final = ("TIME", "OPERATION", "KEY", "ACCOUNT", "CALLER", "ACCESS KEY", "FROM", "ERROR")
ROWS: Final = 1_000
"""The default --limit for table output."""
CELL_CHARACTERS_MAX: Final = 80
"""Longer cells are truncated, because callers can send names of any length. --json prints them in full."""

Add = Callable[["argparse._SubParsersAction[argparse.ArgumentParser]"], None]


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    audit = noun(commands, "audit")
    for add in SUBCOMMANDS:
        add(audit)


def _add_query(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    help_text = "search the delivered audit records"
    parser = commands.add_parser("query", help=help_text, description=f"{help_text}. See docs/audit/search.md.")
    add_places(parser)
    which = parser.add_argument_group("filters", "A record must match all filters.")
    which.add_argument("--key", type=word, help="key id, key ARN, or an alias as the caller sent it")
    which.add_argument(
        "--caller",
        type=word,
        help="user/NAME, role/NAME, root, the ARN of one of these, an account, or an access key id. An access key id "
        "also finds the role sessions that it started, and sessions chained from those",
    )
    which.add_argument(
        "--no-sessions",
        action="store_true",
        help="match only the access key's own calls, and skip files before --since",
    )
    which.add_argument(
        "--operation", type=word, metavar="NAME", help="an operation, such as Decrypt, kms:Decrypt or 'iam:Put*'"
    )
    which.add_argument("--writes", action="store_true", help="match only write operations")
    which.add_argument("--error", type=word, metavar="CODE", help="an error code, such as AccessDenied")
    which.add_argument("--refused", action="store_true", help="match only calls that failed, with any error")
    which.add_argument("--succeeded", action="store_true", help="match only calls that succeeded")
    which.add_argument(
        "--since",
        type=moment_of,
        dest="begin",
        metavar="TIME",
        help="start date or time in UTC, such as 2026-12-20T04:00, or an age, such as 30m, 24h or 7d",
    )
    which.add_argument(
        "--until", type=end_of, dest="end", metavar="TIME", help="end date or time in UTC, inclusive, or an age"
    )
    parser.add_argument(
        "--oldest-first", action="store_true", help="list the oldest records first (default: newest first)"
    )
    parser.add_argument(
        "--limit",
        type=positive,
        metavar="N",
        help=f"maximum number of records (default: {ROWS:,}; no limit with --json)",
    )
    parser.add_argument("--json", action="store_true", help="print the records as stored, in JSON, one per line")
    parser.set_defaults(run=_query)


SUBCOMMANDS: Final[tuple[Add, ...]] = (_add_query, verify.add_to)
"""The functions that add subcommands to `audit`, including those in other modules."""


def _query(options: argparse.Namespace, output: Output) -> int:
    from keycluster.node.audit_tools.reading.files import list_files
    from keycluster.node.audit_tools.reading.query import search

    question = _question(options)
    limit = options.limit if output.json else options.limit or ROWS
    with open_sources(options.places) as sources:
        unreadable: dict[str, str] = {}
        if not options.no_sessions:
            question = _with_sessions(question, sources, unreadable)
        with listing() as listed:
            files = list_files(sources, period=question.period, listed=listed)
        with readings(len(files), prints=output.json) as reading:
            reading.unreadable |= unreadable
            found = search(files, question, newest_first=not options.oldest_first, reporter=reading)
            first = list(itertools.islice(found, 1))
            if not first and question.key:
                _check_key(question.key)
            shown = itertools.islice(itertools.chain(first, found), limit)
            if output.json:
                _print_records(shown)
                events, has_more = [], False
            else:
                events, has_more = [one.event for one in shown], next(found, None) is not None
    if not output.json:
        output.table(COLUMNS, [_row(event) for event in events], value=None)
        for note in _notes(question, events, has_more=has_more):
            print(f"keycluster: {printable(note)}", file=sys.stderr)
    return reading.report(output)


def _question(options: argparse.Namespace) -> "Query":
    """Builds the query from the options. Raises CommandFailed for a filter that no record can match."""
    from keycluster.node.audit_tools.reading.catalogue import WRITES
    from keycluster.node.audit_tools.reading.filters import (
        NeverMatches,
        caller_named,
        error_codes_named,
        operations_named,
    )
    from keycluster.node.audit_tools.reading.query import Query

    parsers = (("caller", caller_named), ("operation", operations_named), ("error", error_codes_named))
    for option, parse in parsers:
        try:
            if (text := getattr(options, option)) is not None:
                parse(text)
        except NeverMatches as error:
            raise CommandFailed(f"--{option}: {error}", status=MISTAKEN) from None
    if options.writes and options.operation and operations_named(options.operation).isdisjoint(WRITES):
        raise CommandFailed(f"--writes: {options.operation} is not a write", status=MISTAKEN)
    return Query(
        period=_period(options.begin, options.end),
        key=options.key or "",
        caller=options.caller or "",
        operation=options.operation or "",
        error=options.error or "",
        refused=options.refused,
        succeeded=options.succeeded,
        writes=options.writes,
    )


def _check_key(name: str) -> None:
    """Validates --key, but only after an empty search: a rejected call's record may have any string as its key."""
    from keycluster.node.audit_tools.reading.filters import NeverMatches, check_key_name

    try:
        check_key_name(name)
    except NeverMatches as error:
        raise CommandFailed(f"--key: {error}", status=MISTAKEN) from None


def _with_sessions(question: "Query", sources: "Sequence[Source]", unreadable: dict[str, str]) -> "Query":
    """If the query's caller is an access key, extends the query to the role sessions that this key started.

    Damaged files are recorded in `unreadable`.
    """
    from keycluster.node.audit_tools.reading.files import ALWAYS, Period, list_files
    from keycluster.node.audit_tools.reading.filters import caller_named
    from keycluster.node.audit_tools.reading.sessions import sessions_started_by

    access_key_id = question.caller and caller_named(question.caller).access_key_id
    if not access_key_id:
        return question
    with listing() as listed:
        files = list_files(sources, period=Period(ALWAYS.begin, question.period.end), listed=listed)
    with readings(len(files)) as reading:
        sessions = sessions_started_by(access_key_id, files, reading)
    unreadable |= reading.unreadable
    return replace(question, sessions=sessions)


def _notes(question: "Query", events: "Sequence[Event]", *, has_more: bool) -> Iterable[str]:
    if not events:
        yield "no record matches"
    if question.sessions:
        yield f"role sessions started by this access key are included: {len(question.sessions):,}; see --no-sessions"
    keys = sorted({event.key.rpartition(":key/")[2] for event in events} - {""})
    if "alias/" in question.key.lower() and keys:
        yield (
            "only calls that named the alias are listed; for all calls with its key, give the key's id: "
            f"{', '.join(keys[:3])}"
        )
    if has_more:
        yield f"there are more than {len(events):,} records; see --limit"


def _period(begin: datetime | None, end: datetime | None) -> "Period":
    from keycluster.node.audit_tools.reading.files import ALWAYS, Period

    period = Period(begin or ALWAYS.begin, end or ALWAYS.end)
    if period.begin >= period.end:
        raise CommandFailed("--since is after --until", status=2)
    return period


def _print_records(found: "Iterable[MatchedRecord]") -> None:
    """Prints one record per line. On a terminal, control characters become equivalent JSON escapes."""
    if sys.stdout is None:  # Standard output is closed.
        return
    write = sys.stdout.buffer.write
    is_terminal = sys.stdout.isatty()
    for one in found:
        text = b" ".join(one.text.splitlines())  # Other tools may have reformatted the record onto several lines.
        if is_terminal:
            text = _harmless(text.decode(errors="replace")).encode()
        write(text + b"\n")


def _harmless(text: str) -> str:
    return "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in text)


def _row(event: "Event") -> list[str]:
    key = event.key or next(event.key_names(), "")
    who = event.user_identity
    cells = [
        event.event_time.strftime("%Y-%m-%dT%H:%M:%SZ"),
        event.event_name,
        key.rpartition(":key/")[2],
        who.account_id,
        who.name or (who.principal_id if event.is_copy else ""),
        who.access_key_id,
        event.source_address,
        event.error_code,
    ]
    return [_short(cell) or "-" for cell in cells]


def _short(text: str) -> str:
    return text if len(text) <= CELL_CHARACTERS_MAX else f"{text[: CELL_CHARACTERS_MAX - 1]}…"
