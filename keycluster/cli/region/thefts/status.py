"""`theft status`: the one list of what a theft has left to do."""

import argparse
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from keycluster import KeyClient
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, Section, iso_time, print_csv, printable, when
from keycluster.cli.region.custody import CHANGE_COLUMNS, IN_FORCE, change_rows, in_force, unlisted_changes
from keycluster.cli.region.thefts.selection import chosen_accounts
from keycluster.client import errors
from keycluster.cluster.wire.admin import Theft, TheftItem, TheftItemKind, TheftItemStatus
from keycluster.cluster.wire.custody import CustodyStatus
from keycluster.reports.last_use import if_allowed
from keycluster.reports.theft_items import (
    NEXT_COMMANDS,
    in_order,
    own_theft_items,
    theft_items,
    undeclared_text,
)

EXAMPLES_MAX: Final = 5
"""The rows of each kind, unless an option selects the items."""
CSV_COLUMNS: Final = (
    *("kind", "status", "account", "subject", "principal", "key_material_id"),
    *("last_used", "is_recently_used", "replica_regions", "advice"),
)


@dataclass(frozen=True, slots=True)
class _Report:
    declared: float | None = None
    items: Sequence[TheftItem] = ()
    theft: Theft | None = None
    """Only for an operator."""
    custody: CustodyStatus | None = None
    """The changes to review. They are shown after the containment too, which the thief may have confirmed."""
    in_force: Sequence[str] = ()


def show(options: argparse.Namespace, output: Output) -> int:
    if options.csv and output.json:
        raise CommandFailed("give either --csv or --json", status=2)
    report = with_client(options, lambda client: _read(client, options))
    items = in_order(report.items)
    open_count = sum(item.status == TheftItemStatus.OPEN for item in items)
    if output.json:
        changes = report.custody and report.custody.changes
        value = {"Declared": report.declared, "Theft": report.theft, "CustodyChanges": changes}
        output.result(value | {"InForce": report.in_force, "Open": open_count, "Items": items})
    elif options.csv:
        print_csv([CSV_COLUMNS, *map(_csv_row, items)])
    elif report.declared is None:
        print("no theft has been declared in this region")
    else:
        print(*map(printable, _points(report)), "", sep="\n")
        if report.in_force:
            print(IN_FORCE, *(f"  {printable(item)}" for item in report.in_force), "", sep="\n")
        output.sections(*_review(report), *_items(items, options), _counts(items, report))
    return 1 if open_count else 0


async def _read(client: KeyClient, options: argparse.Namespace) -> _Report:
    kinds = tuple(dict.fromkeys(options.kind or ()))
    try:
        described = await client.describe_theft()
    except errors.AccessDeniedException:
        if options.accounts:
            raise CommandFailed("only an operator can give --account", hint="leave it out for your own") from None
        return _Report(*await own_theft_items(client, *kinds, includes_done=options.all))
    if described.undeclared_nodes:
        hint = "finish the upgrade, and run `keycluster theft declare`"
        raise CommandFailed(undeclared_text(described.undeclared_nodes), hint=hint, status=1)
    if (theft := described.theft) is None:
        return _Report()
    custody = await if_allowed(client.describe_custody())
    accounts = await chosen_accounts(client, options)
    items = await theft_items(client, *kinds, accounts=accounts, includes_done=options.all)
    return _Report(theft.declared, items, theft, custody, await if_allowed(in_force(client)) or ())


def _points(report: _Report) -> Iterator[str]:
    if (theft := report.theft) is None:
        yield f"a theft was declared in this region at {when(report.declared)}"
        return
    yield f"theft {theft.number}" + (f", of node {theft.node_id}" if theft.node_id else "")
    yield f"declared:    {when(theft.declared)}, by {theft.declared_by}"
    yield f"locked out:  {when(theft.locked_out) if theft.locked_out else 'not yet'}"
    yield f"contained:   {when(theft.contained) if theft.contained else 'not yet'}"
    yield from (f"  first: {obstacle}" for obstacle in theft.obstacles)


def _review(report: _Report) -> Iterator[Section]:
    if report.theft is not None and report.custody is not None:
        token = f"review token: {report.theft.review}, for `keycluster theft rotate --reviewed`"
        footer = f"{token}. {unlisted_changes(report.custody)}"
        yield Section(CHANGE_COLUMNS, change_rows(report.custody), f"no recent custody changes. {footer}", footer)


def _items(items: Sequence[TheftItem], options: argparse.Namespace) -> Iterator[Section]:
    listed = [item for item in items if options.all or item.status == TheftItemStatus.OPEN]
    is_selected = options.all or options.kind or options.accounts
    rows, seen = [], Counter[str]()
    for item in listed:
        seen[item.kind] += 1
        if is_selected or seen[item.kind] <= EXAMPLES_MAX:
            rows.append([item.kind, item.status, item.account or "-", item.subject or "-", _details(item)])
    more = len(listed) - len(rows)
    footer = f"and {more:,} more: --kind, --account, --all, --csv and --json list them" if more else ""
    if rows:
        yield Section(["KIND", "STATUS", "ACCOUNT", "SUBJECT", "DETAILS"], rows, "", footer)


def _details(item: TheftItem) -> str:
    is_material = item.kind == TheftItemKind.MATERIAL
    parts = [item.principal, f"material {item.key_material_id}" if is_material else None]
    if item.last_used is not None:
        parts.append(f"last use {when(item.last_used)}{' (recent)' * bool(item.is_recently_used)}")
    elif is_material:
        parts.append("no use recorded")
    if item.replica_regions:
        parts.append(f"also in {', '.join(item.replica_regions)}")
    return "; ".join(filter(None, [*parts, item.advice]))


def _counts(items: Sequence[TheftItem], report: _Report) -> Section:
    """It comes last, so that the next step stays on the screen."""
    counts = Counter((item.kind, item.status) for item in items)
    columns = ["KIND", "OPEN", "ACCEPTED", *(["NEXT"] if report.theft else [])]
    rows = []
    for kind in dict.fromkeys(item.kind for item in items):
        left, accepted = counts[kind, TheftItemStatus.OPEN], counts[kind, TheftItemStatus.ACCEPTED]
        rows.append([kind, f"{left:,}", f"{accepted:,}", NEXT_COMMANDS.get(kind, "") if left else ""][: len(columns)])
    is_open = any(status == TheftItemStatus.OPEN for _, status in counts)
    return Section(columns, rows, "no item is open", "" if is_open else "no item is open")


def _csv_row(item: TheftItem) -> tuple[object, ...]:
    used = item.last_used and iso_time(item.last_used)
    return (
        *(item.kind, item.status, item.account, item.subject, item.principal, item.key_material_id),
        *(used, item.is_recently_used, " ".join(item.replica_regions), item.advice),
    )
