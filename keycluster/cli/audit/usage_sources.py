"""Gets a month's usage for `keycluster audit usage`: from the trail's files, or from a node."""

import argparse
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from itertools import batched
from typing import Any, Final, NamedTuple

import anyio

from keycluster.cli.common.audited_accounts import (
    Account,
    Failures,
    all_in_region,
    check_auditor,
    id_in_files,
    one_in_region,
)
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.progress import Show, file_progress
from keycluster.cli.common.trail_files import ACCOUNT, MISTAKEN, ReadProgress, open_sources
from keycluster.client import errors
from keycluster.cluster.wire.trail import KeyUsage
from keycluster.trail.reading.account_names import account_names, accounts_in
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.prices import Bill, Line
from keycluster.trail.reading.recorded_gaps import GAPS_UNKNOWN_TEXT, Incidents, regions_with_own_trail
from keycluster.trail.reading.scratch import ScratchFailed
from keycluster.trail.reading.sources import Source, SourceFailed
from keycluster.trail.reading.trail_days import trails_in
from keycluster.trail.reading.usage import (
    BilledTrail,
    CallCount,
    Key,
    KeyHours,
    Usage,
    count_usage,
    damaged_files,
)
lazy from keycluster import KeyClient

KEYS_PER_CALL: Final = 500
POLL_S: Final = 0.5
ACCOUNTS_TOGETHER: Final = 4
"""The reports that are requested concurrently, so that a node's helpers never wait for the next."""


class Report(NamedTuple):
    account: Account
    usage: Usage
    bill: Bill | None
    remarks: list[str]
    unreadable: dict[str, str]
    """The reason for each unreadable file, by location."""
    omissions: list[str]
    """The calls that the bill lacks, or may lack."""
    is_counted: bool = True
    """False if the account couldn't be read at all."""


Take = Callable[[Report], object]
"""Receives each account's report, in the order of their ids."""


def count_files(options: argparse.Namespace, take: Take) -> None:
    if options.account is None and not options.all_accounts:
        raise CommandFailed("--account or --all-accounts is required with PLACE", status=MISTAKEN)
    with open_sources(options.places) as sources:
        try:
            _count_files(options, sources, take)
        except ScratchFailed as error:
            raise CommandFailed(str(error)) from None
        except OSError as error:
            if error.filename is None:  # Not a listing's error, but that of standard output.
                raise
            raise CommandFailed(reason(error), status=MISTAKEN) from None


def _count_files(options: argparse.Namespace, sources: Sequence[Source], take: Take) -> None:
    now, uses_summaries = datetime.now(UTC), not options.no_summaries
    month, incidents = options.month or _month_of(now), Incidents(sources, uses_summaries=uses_summaries)
    billed = partial(BilledTrail, sources, uses_summaries=uses_summaries, by_owner=options.by_owner)
    with_own_trail = regions_with_own_trail(sources)

    def count(account: Account, show: Show = lambda _files: None) -> Report:
        reading = ReadProgress(lambda _files: None)
        trail = billed(account.id, reading, progress=lambda done, _total: show(done), incidents=incidents)
        usage = count_usage(trail, month=month, now=now)
        omissions = [*usage.omissions, *([damaged_files(len(reading.unreadable))] if reading.unreadable else [])]
        if any(one.region not in with_own_trail for one in trails_in(sources, account=account.id)):
            omissions.append(GAPS_UNKNOWN_TEXT)
        return Report(account, usage, None, list(usage.remarks()), reading.unreadable, omissions)

    is_id = bool(ACCOUNT.fullmatch(options.account or ""))
    names = {} if is_id else account_names(sources, uses_summaries=uses_summaries)
    if not options.all_accounts:
        with file_progress("reading", None, prints=False) as show:
            report = count(Account(options.account if is_id else id_in_files(options.account, names)), show)
        take(report)
        return
    accounts, failures = [Account(one, names.get(one, "")) for one in accounts_in(sources)], Failures()
    with file_progress("accounts", len(accounts), prints=options.json or options.csv) as show:
        for done, account in enumerate(accounts):
            show(done)
            try:
                outcome = None if failures.are_too_many else count(account)
            except (OSError, SourceFailed) as error:
                take(_report_of(account, month, error, failures))
            else:
                take(_report_of(account, month, outcome, failures))


def _report_of(account: Account, month: Month, outcome: Report | Exception | None, failures: Failures) -> Report:
    if isinstance(outcome, Report):
        failures.reset()
        return outcome
    usage = _usage_of(account.id, month, ())
    return Report(account, usage, None, [], {}, [failures.add(account, outcome)], is_counted=False)


def fetch_usage(options: argparse.Namespace, take: Take) -> None:
    async def fetch_one(client: KeyClient) -> Report:
        account = await one_in_region(client, options.account)
        with file_progress("counting", None, prints=False) as show:
            try:
                return await _fetch(client, account, options.month, options, show)
            except errors.KmsError as error:
                check_auditor(error, account)
                raise

    if options.all_accounts:
        with_client(options, partial(_fetch_all, options, take))
    else:
        take(with_client(options, fetch_one))


async def _fetch_all(options: argparse.Namespace, take: Take, client: KeyClient) -> None:
    accounts, failures = await all_in_region(client), Failures()
    month = options.month or _month_of(datetime.now(UTC))  # All bills are of one month, even if it ends meanwhile.
    outcomes: dict[Account, Report | Exception] = {}

    async def fetch(account: Account) -> None:
        try:
            outcomes[account] = await _fetch(client, account, month, options, lambda _files: None)
        except (errors.KmsError, errors.KeyClientError, CommandFailed, ValueError) as error:
            outcomes[account] = error

    with file_progress("accounts", len(accounts), prints=options.json or options.csv) as show:
        for number, some in enumerate(batched(accounts, ACCOUNTS_TOGETHER)):
            show(number * ACCOUNTS_TOGETHER)
            async with anyio.create_task_group() as tasks:
                for account in () if failures.are_too_many else some:
                    tasks.start_soon(fetch, account)
            for account in some:
                if isinstance(outcome := outcomes.pop(account, None), errors.ValidationException):
                    raise outcome  # The month is wrong for all accounts.
                take(_report_of(account, month, outcome, failures))


async def _fetch(
    client: KeyClient, account: Account, month: Month | None, options: argparse.Namespace, show: Show
) -> Report:
    """Waits for the report that the node is computing, if any: its cached one may be days old."""
    fields = {"no_summaries": options.no_summaries or None, "by_owner": options.by_owner or None}
    fields |= {"month": month and str(month), "only_month": True, "limit": KEYS_PER_CALL}
    polled_at, report = anyio.current_time(), await account.reader(client).get_usage(**fields)
    node = account.reader(client, report.status.node)
    while report.status.is_running or report.status.computed_at is None:
        show(report.status.files_read)
        await anyio.sleep_until(polled_at + POLL_S)  # A call itself waits about this long for a running report.
        polled_at, report = anyio.current_time(), await node.get_usage(**fields)
    keys, page = list(report.keys), report
    while page.next_marker is not None:
        paging: dict[str, Any] = {"month": report.month, "marker": page.next_marker}
        page = await node.get_usage(**fields | paging)
        keys += page.keys

    status = report.status
    remarks = [
        f"node {status.node} counted its region's delivered files at {_moment(status.computed_at):%Y-%m-%d %H:%M UTC}",
        *report.remarks,
    ]
    lines = [Line(one.item, one.quantity, one.unit, one.free, one.price, Decimal(one.amount)) for one in report.bill]
    bill = None if report.currency is None else Bill(report.currency, lines, without_price=0)
    usage = _usage_of(account.id, Month.parse(report.month), keys)
    return Report(account, usage, bill, remarks, {}, list(report.omissions))


def _month_of(moment: datetime) -> Month:
    return Month.parse(f"{moment:%Y-%m}")


def _usage_of(account: str, month: Month, keys: Sequence[KeyUsage]) -> Usage:
    calls = [
        CallCount(Key(key.region, key.key_id), one.operation, one.calls, one.refused)
        for key in keys
        for one in key.operations
    ]
    hours = [
        KeyHours(
            Key(key.region, key.key_id),
            None if key.created is None else _moment(key.created),
            key.rotations,
            key.key_hours,
        )
        for key in keys
        if key.key_hours
    ]
    return Usage(account, month, month.end, None, sorted(calls), sorted(hours))


def _moment(unix_seconds: float | None) -> datetime:
    return datetime.fromtimestamp(unix_seconds or 0, UTC)
