"""Gets a month's usage for `keycluster audit usage`: from the trail's files, or from a node."""

import argparse
from collections.abc import Sequence
from datetime import UTC, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Final, NamedTuple

import anyio

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.progress import file_progress
from keycluster.cli.common.trail_files import MISTAKEN, open_sources, readings
from keycluster.client.trail_search import usage_omissions
from keycluster.cluster.wire.trail import GetUsageResponse, KeyUsage
from keycluster.node.audit_tools.reading.lifecycles import Month
from keycluster.node.audit_tools.reading.prices import Bill, Line
from keycluster.node.audit_tools.reading.scratch import ScratchFailed
from keycluster.node.audit_tools.reading.usage import (
    BilledTrail,
    CallCount,
    Key,
    KeyHours,
    Usage,
    count_usage,
    damaged_files,
)

if TYPE_CHECKING:
    from keycluster import KeyClient

KEYS_PER_CALL: Final = 500
POLL_S: Final = 0.5


class Report(NamedTuple):
    usage: Usage
    bill: Bill | None
    remarks: list[str]
    unreadable: dict[str, str]
    """The reason for each unreadable file, by location."""
    omissions: list[str]
    """The calls that the bill lacks, or may lack."""


def count_files(options: argparse.Namespace) -> Report:
    if options.account is None:
        raise CommandFailed("--account is required with PLACE", status=MISTAKEN)
    now = datetime.now(UTC)
    month = options.month or Month.parse(f"{now:%Y-%m}")
    with open_sources(options.places) as sources, readings(None) as reading:
        trail = BilledTrail(sources, options.account, reading, uses_summaries=not options.no_summaries)
        try:
            usage = count_usage(trail, month=month, now=now)
        except ScratchFailed as error:
            raise CommandFailed(str(error)) from None
        except OSError as error:
            raise CommandFailed(reason(error), status=MISTAKEN) from None
    damage = [damaged_files(len(reading.unreadable))] if reading.unreadable else []
    return Report(usage, None, list(usage.remarks()), reading.unreadable, [*usage.omissions, *damage])


def fetch_usage(options: argparse.Namespace) -> Report:
    async def act(client: "KeyClient") -> tuple[str, GetUsageResponse, list[KeyUsage]]:
        account = (await client.sts.get_caller_identity()).account or ""
        if options.account not in (None, account):
            hint = "another account's usage needs the trail's files: give PLACE"
            raise CommandFailed(f"the access key belongs to account {account}", hint=hint, status=MISTAKEN)
        return account, *await _all_pages(client, options.month and str(options.month), options.no_summaries or None)

    account, report, keys = with_client(options, act)
    status = report.status
    remarks = [
        f"node {status.node} counted its region's delivered files at {_moment(status.computed_at):%Y-%m-%d %H:%M UTC}",
        *report.remarks,
    ]
    lines = [Line(one.item, one.quantity, one.unit, one.free, one.price, Decimal(one.amount)) for one in report.bill]
    bill = None if report.currency is None else Bill(report.currency, lines, without_price=0)
    return Report(_usage_of(account, Month.parse(report.month), keys), bill, remarks, {}, usage_omissions(report))


async def _all_pages(
    client: "KeyClient", month: str | None, no_summaries: bool | None
) -> tuple[GetUsageResponse, list[KeyUsage]]:
    """Waits for the report that the node is computing, if any: its cached one may be days old."""
    report = await client.get_usage(month=month, no_summaries=no_summaries, limit=KEYS_PER_CALL)
    node = client.at(report.status.node)
    with file_progress("counting", None, prints=False) as show:
        while report.status.is_running or report.status.computed_at is None:
            show(report.status.files_read)
            await anyio.sleep(POLL_S)
            report = await node.get_usage(month=month, no_summaries=no_summaries, limit=KEYS_PER_CALL)
    keys = list(report.keys)
    if report.next_marker is not None:
        async for page in node.paginate(
            node.get_usage,
            month=report.month,
            no_summaries=no_summaries,
            limit=KEYS_PER_CALL,
            marker=report.next_marker,
        ):
            keys += page.keys
    return report, keys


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
