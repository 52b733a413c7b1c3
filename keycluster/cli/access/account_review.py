"""`keycluster account review`."""

import argparse
import csv
import sys
import textwrap
import time
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cluster.wire.arn import resource_of

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.review.findings import AccessReview, PrincipalKeys

DESCRIPTION: Final = (
    "Lists public, shared, unused and unrotated keys, old and unused access keys, open trust policies, and the keys "
    "that each principal can use. The managed policy SecurityAudit allows it."
)
SHOWN_MAX: Final = 20
DAYS_MAX: Final = 36_500
PROGRESS_S: Final = (0.1, 5.0)
"""The interval between two reports of progress, on a terminal and elsewhere."""


def add_to(commands: "argparse._SubParsersAction[argparse.ArgumentParser]") -> None:
    commands = noun(commands, "account")
    review = region_command(
        commands, "review", "review who can use the account's keys", _review, description=DESCRIPTION
    )
    review.add_argument("--csv", action="store_true", help="print the whole review as CSV")
    review.add_argument(
        "--principal", metavar="TEXT", help="list the keys of this principal, named as for `key access`"
    )
    for name, default, text in (
        ("unused", 90, "report keys and access keys without a use in this time"),
        ("credential", 90, "report older access keys"),
        ("material", 365, "report keys with older material"),
    ):
        review.add_argument(
            f"--{name}-days", type=_days, default=default, metavar="N", help=f"{text} (default: {default})"
        )


def _days(text: str) -> int:
    if not text.isascii() or not text.isdecimal() or len(text) > 5 or int(text) > DAYS_MAX:
        raise argparse.ArgumentTypeError(f"give a number of days from 0 to {DAYS_MAX:,}")
    return int(text)


def _review(options: argparse.Namespace, output: Output) -> None:
    from keycluster.reports.csv_cells import csv_cell
    from keycluster.review.findings import CSV_COLUMNS, Thresholds, csv_rows
    from keycluster.review.report import review_account
    from keycluster.review.snapshot import read_snapshot

    if options.csv and output.json:
        raise CommandFailed("give either --csv or --json", status=2)
    thresholds = Thresholds(**{name: getattr(options, name) for name in Thresholds.__struct_fields__})
    progress = _Progress(is_quiet=output.json)
    try:
        review = review_account(
            with_client(options, lambda client: read_snapshot(client, progress)), thresholds, progress
        )
    finally:
        progress.clear()
    if options.principal is not None:
        review = with_client(options, partial(_select, review, options.principal))
    if options.csv:
        writer = csv.writer(sys.stdout, lineterminator="\n")
        writer.writerow(CSV_COLUMNS)
        writer.writerows(map(csv_cell, row) for row in csv_rows(review))
    else:
        lines = () if output.json else _lines(review, with_keys=options.principal is not None)
        output.result(review, lines=list(map(printable, lines)))


async def _select(review: "AccessReview", name: str, client: "KeyClient") -> "AccessReview":
    """Keeps the principals that `name` stands for. Raises ValidationException if it names none."""
    from msgspec.structs import replace

    from keycluster.reports.live_sessions import LiveSessions
    from keycluster.reports.principal_names import resolve_principal

    [root] = (each.principal for each in review.principals if each.type == "root")
    entries = [each.principal for each in review.principals]
    selection = await resolve_principal(client, name, entries, await LiveSessions.load(client, root))
    principals = tuple(each for each in review.principals if each.principal in selection.entries)
    return replace(review, principals=principals, left_out=(*review.left_out, *selection.left_out))


class _Progress:
    """Writes to stderr: one line that changes on a terminal, and otherwise a line every few seconds."""

    def __init__(self, *, is_quiet: bool) -> None:
        self._is_quiet, self._is_terminal, self._last = is_quiet, sys.stderr.isatty(), time.monotonic()

    def __call__(self, text: str) -> None:
        if not self._is_quiet and time.monotonic() - self._last >= PROGRESS_S[not self._is_terminal]:
            self._last = time.monotonic()
            print(text, end="\x1b[K\r" if self._is_terminal else "\n", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._is_terminal and not self._is_quiet:
            print(end="\x1b[K", file=sys.stderr, flush=True)


def _lines(review: "AccessReview", *, with_keys: bool) -> Iterator[str]:
    from keycluster.review.findings import KINDS

    yield f"account {review.account} in {review.region}, {when(review.time)}: {review.key_count:,} keys reviewed"
    yield from (f"NOT CHECKED: {text}" for text in review.left_out)
    for kind, title in KINDS.items():
        found = [finding for finding in review.findings if finding.kind == kind]
        yield from ("", f"{title}: {len({finding.subject for finding in found}):,}")
        yield from (f"  {_name(review, finding.subject)}: {finding.detail}" for finding in found[:SHOWN_MAX])
        yield from _more(len(found))
    yield from ("", "Keys that each principal can use" + ("" if with_keys else " (--principal lists them)") + ":")
    for each in review.principals[: None if with_keys else SHOWN_MAX]:
        yield f"  {each.principal}: {each.count:,}"
        yield from _keys(review, each) if with_keys else ()
    yield from () if with_keys else _more(len(review.principals))
    yield from ("", *textwrap.wrap(f"Never listed: {review.not_covered}.", 100))


def _more(count: int) -> list[str]:
    return [f"  and {count - SHOWN_MAX:,} more, which --csv and --json list"] if count > SHOWN_MAX else []


def _keys(review: "AccessReview", principal: "PrincipalKeys") -> Iterator[str]:
    from keycluster.review.findings import described

    yield from (f"    can assume {role}" for role in principal.roles)
    for group in principal.groups:
        yield f"    {'through a role: ' if group.is_indirect else ''}{described(group)}"
        if group.is_inverted:
            yield f"      all keys{' except' if group.keys else ''}"
        yield from (f"      {_name(review, key)}" for key in group.keys)


def _name(review: "AccessReview", arn: str) -> str:
    aliases = review.aliases.get(arn)
    return resource_of(arn) + (f" ({', '.join(aliases)})" if aliases else "")
