"""`keycluster account review`."""

import argparse
import csv
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final

lazy from msgspec.structs import replace

from keycluster.cli.common.account_names import ACCOUNT_HELP, account_id_of
from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.connection import region_command, with_client
from keycluster.cli.common.nouns import noun
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cli.common.step_progress import step_progress
from keycluster.cluster.wire.arn import resource_of
lazy from keycluster import KeyClient
lazy from keycluster.cli.access import region_review
lazy from keycluster.client.key_client import RegionOperations
lazy from keycluster.reports.csv_cells import csv_cell
lazy from keycluster.reports.live_sessions import LiveSessions
lazy from keycluster.reports.principal_names import resolve_principal
lazy from keycluster.review.findings import (
    CONDITIONAL_ROLE_TEXT,
    CSV_COLUMNS,
    KINDS,
    SUSPENDED_TEXT,
    AccessReview,
    PrincipalKeys,
    Thresholds,
    counted_items,
    csv_rows,
    described,
)
lazy from keycluster.review.report import review_account
lazy from keycluster.review.snapshot import Snapshot, read_snapshot

DESCRIPTION: Final = (
    "Lists public, shared, unused and unrotated keys, old and unused access keys, open trust policies, and the keys "
    "that each principal can use. The managed policy SecurityAudit allows it. It needs "
    "iam:GetAccountAuthorizationDetails, iam:ListAccessKeys, iam:GetAccessKeyLastUsed, kms:ListKeys and "
    "kms:ListAliases. It names each key whose details you may not read, with the permissions for them."
)
SHOWN_MAX: Final = 20
DAYS_MAX: Final = 36_500


def add_to(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    commands = noun(commands, "account")
    review = region_command(
        commands, "review", "review who can use the account's keys", _review, description=DESCRIPTION
    )
    review.add_argument("--csv", action="store_true", help="print the whole review as CSV")
    review.add_argument(
        "--principal", metavar="TEXT", help="list the keys of this principal, named as for `key access`"
    )
    which = review.add_mutually_exclusive_group()
    which.add_argument("--account", help=f"review another account, with the scope audit: {ACCOUNT_HELP}")
    which.add_argument("--all-accounts", action="store_true", help="review every account, with the scope audit")
    review.add_argument(
        "--trust",
        action="append",
        default=[],
        metavar="PRINCIPAL",
        help="leave out the findings for this account, user's or role's ARN, issuer or service (repeatable). If an "
        "account's name has a dot, give its id",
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
    if options.csv and output.json:
        raise CommandFailed("give either --csv or --json", status=2)
    if options.all_accounts and options.principal is not None:
        raise CommandFailed("--principal needs one account: give --account instead of --all-accounts", status=2)
    thresholds = Thresholds(**{name: getattr(options, name) for name in Thresholds.__struct_fields__})
    if options.all_accounts:
        _review_all(options, output, thresholds)
        return

    async def read(client: KeyClient) -> tuple[Snapshot, list[str]]:
        trust = await _trusted(client, options.trust)
        return await read_snapshot(await _reader(client, options.account), progress), trust

    with step_progress(is_quiet=output.json) as progress:
        snapshot, trust = with_client(options, read)
        review = review_account(snapshot, thresholds, progress, trust)
    if options.principal is not None:
        review = with_client(options, partial(_select, review, options))
    if options.csv:
        _write_csv(CSV_COLUMNS, csv_rows(review))
    else:
        lines = () if output.json else _lines(review, with_keys=options.principal is not None)
        output.result(review, lines=list(map(printable, lines)))
    require_complete(review.left_out)


def _review_all(options: argparse.Namespace, output: Output, thresholds: Thresholds) -> None:
    async def review(client: KeyClient) -> list[region_review.ReviewedAccount]:
        trust = await _trusted(client, options.trust)
        analyse = partial(review_account, thresholds=thresholds, progress=lambda _: None, trust=trust)
        return await region_review.review_all(client, analyse, progress)

    with step_progress(is_quiet=output.json) as progress:
        reviewed = with_client(options, review)
    if options.csv:
        _write_csv(region_review.REGION_CSV_COLUMNS, region_review.region_csv_rows(reviewed))
    else:
        lines = () if output.json else region_review.region_lines(reviewed, SHOWN_MAX)
        output.result({"Accounts": reviewed}, lines=list(map(printable, lines)))
    require_complete(f"{one.title}: {text}" for one in reviewed for text in one.omissions)


def _write_csv(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    writer = csv.writer(sys.stdout, lineterminator="\n")
    writer.writerow(columns)
    writer.writerows(map(csv_cell, row) for row in rows)


async def _reader(client: KeyClient, account: str | None) -> RegionOperations:
    return client if account is None else client.for_account(await account_id_of(client, account))


async def _trusted(client: KeyClient, names: Sequence[str]) -> list[str]:
    """Adds the ids of named accounts. A name with a dot is a service's, even if an account has taken it too."""
    found = list(names)
    for name in names:
        if re.fullmatch(r"[a-z0-9_-]+", name):
            found.append(await account_id_of(client, name))
    return found


async def _select(review: AccessReview, options: argparse.Namespace, own: KeyClient) -> AccessReview:
    """Keeps the principals that --principal stands for. Raises ValidationException if it names none."""
    client, name = await _reader(own, options.account), options.principal
    [root] = (each.principal for each in review.principals if each.type == "root")
    entries = [each.principal for each in review.principals]
    selection = await resolve_principal(client, name, entries, await LiveSessions.load(client, root))
    principals = tuple(each for each in review.principals if each.principal in selection.entries)
    return replace(review, principals=principals, left_out=(*review.left_out, *selection.left_out))


def _lines(review: AccessReview, *, with_keys: bool) -> Iterator[str]:
    yield f"account {review.account} in {review.region}, {when(review.time)}: {review.key_count:,} keys reviewed"
    if review.is_suspended:
        yield SUSPENDED_TEXT
    yield from (f"NOT CHECKED: {text}" for text in review.left_out)
    if review.trusted_findings:
        yield f"{review.trusted_findings:,} findings for trusted principals are left out"
    for kind, title in KINDS.items():
        found = [finding for finding in review.findings if finding.kind == kind]
        yield from ("", f"{title}: {len(counted_items(found, kind)):,}")
        yield from (f"  {_name(review, finding.subject)}: {finding.detail}" for finding in found[:SHOWN_MAX])
        yield from _more(len(found))
    verb = "could use if the account were resumed" if review.is_suspended else "can use"
    yield from ("", f"Keys that each principal {verb}" + ("" if with_keys else " (--principal lists them)") + ":")
    for each in review.principals[: None if with_keys else SHOWN_MAX]:
        yield f"  {each.principal}: {each.count:,}"
        yield from _keys(review, each) if with_keys else ()
    yield from () if with_keys else _more(len(review.principals))
    yield from ("", *textwrap.wrap(f"Never listed: {review.not_covered}.", 100))


def _more(count: int) -> list[str]:
    return [f"  and {count - SHOWN_MAX:,} more, which --csv and --json list"] if count > SHOWN_MAX else []


def _keys(review: AccessReview, principal: PrincipalKeys) -> Iterator[str]:
    for role in principal.roles:
        is_conditional = role in principal.conditional_roles
        yield f"    may assume {role}, {CONDITIONAL_ROLE_TEXT}" if is_conditional else f"    can assume {role}"
    for group in principal.groups:
        yield f"    {'through a role: ' if group.is_indirect else ''}{described(group)}"
        if group.is_inverted:
            yield f"      all keys{' except' if group.keys else ''}"
        yield from (f"      {_name(review, key)}" for key in group.keys)
    for key, count in (principal.grants or {}).items():
        yield f"    {count:,} grant{'s' * (count > 1)} on {_name(review, key)}, which `keycluster grant list` shows"


def _name(review: AccessReview, arn: str) -> str:
    aliases = review.aliases.get(arn)
    return resource_of(arn) + (f" ({', '.join(aliases)})" if aliases else "")
