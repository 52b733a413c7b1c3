"""`keycluster key list --all-accounts` and `--csv`: the inventory of keys, printed while it is read.

It covers suspended and closing accounts too, in the order of account and key id, and each account's trail shows the
read. --csv and --json add the ARN, aliases, usage, manager and the date of the current material.
"""

import argparse
import json
import sys
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from itertools import batched
from typing import Any, Final, NamedTuple

import anyio

from keycluster import KeyClient, errors
from keycluster.cli.common.audited_accounts import Account, Failures, all_in_region
from keycluster.cli.common.completeness import cut_by_default, require_complete, row_limit
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, Output, iso_time, print_csv
from keycluster.cli.common.progress import logged_progress
from keycluster.cli.keys.key_list import KEYS_PER_PAGE, search_filters, unsearched
from keycluster.cluster.wire.access import FoundKey, SearchKeysResponse
from keycluster.reports.last_use import DAY_S, if_allowed, is_selected

AT_ONCE: Final = 16
"""The accounts whose first pages are fetched together. Memory holds no more pages than that."""
NEEDS_TEXT: Final = "needs an access key with the scope audit or all"
_PERMISSIONS: Final = "kms:DescribeKey, kms:ListAliases, kms:GetKeyLastUsage, and the other kms:Get* and kms:List*"
TABLE_COLUMNS: Final = ("ACCOUNT", "NAME", "KEY", "SPEC", "ORIGIN", "STATE", "DAYS OLD", "ROTATES", "LAST USE")


class Row(NamedTuple):
    """The fields are the columns of the CSV. A value is None if it is absent, or the caller may not read it."""

    account: str
    account_name: str | None
    key_id: str
    key_arn: str
    aliases: tuple[str, ...] | None
    spec: str | None
    usage: str | None
    origin: str | None
    manager: str | None
    state: str | None
    created: float | None
    age_days: int | None
    is_rotating: bool | None
    material_created: float | None
    last_used: float | None
    use_tracked_since: float | None


def print_inventory(options: argparse.Namespace, output: Output) -> None:
    if options.csv and output.json:
        raise CommandFailed("give either --csv or --json", status=2)
    if options.sort:
        raise CommandFailed("--all-accounts and --csv have their own order: omit --sort", status=2)
    if options.all_accounts and options.key_store:
        raise CommandFailed("a key store belongs to one account: use --origin AWS_CLOUDHSM", status=2)
    limit = row_limit(options.limit, is_json=output.json or options.csv)
    table, omissions, count = list[list[str]](), list[str](), 0

    def take(row: Row) -> None:
        if options.csv:
            print_csv([_csv_cells(row)] if count else [Row._fields, _csv_cells(row)])
        elif output.json:
            members = {name.title().replace("_", ""): value for name, value in row._asdict().items()}
            print("," if count else '{"Keys": [', json.dumps(members), sep="\n", end="")
        else:
            table.append(_table_cells(row))

    async def act(client: KeyClient) -> None:
        nonlocal count
        # A bar would garble the rows on a terminal, where they show the progress anyway.
        is_hidden = (options.csv or output.json) and sys.stdout is not None and sys.stdout.isatty()
        with logged_progress("reading keys", "accounts", output, is_hidden=is_hidden) as show:
            async with aclosing(_rows(client, options, omissions, show)) as rows:
                async for row in rows:
                    if count == limit:
                        omissions.extend(cut_by_default(options.limit, "keys"))
                        if options.limit:
                            print(f"keycluster: there are more than {limit:,} keys; see --limit", file=sys.stderr)
                        return
                    take(row)
                    count += 1

    with_client(options, act)
    if options.csv:
        print_csv([] if count else [Row._fields])
    elif output.json:
        print("\n]}" if count else '{"Keys": []}')
    else:
        output.table(TABLE_COLUMNS, table, value=None)
    require_complete(omissions)


async def _rows(
    client: KeyClient, options: argparse.Namespace, omissions: list[str], show: Callable[[int, int], None]
) -> AsyncGenerator[Row]:
    """Yields the keys in order of account id and key id, and adds to `omissions`."""
    accounts = await _accounts(client, options)
    filters = await search_filters(client, options)
    filters["include_last_use"] = True
    failures, hidden, done = Failures("keys"), 0, 0
    pages: dict[Account, SearchKeysResponse | Exception | None] = {}

    async def fetch(account: Account, marker: str | None = None) -> None:
        try:
            search = account.reader(client).search_keys
            pages[account] = await search(**filters, detailed=True, limit=KEYS_PER_PAGE, marker=marker)
        except errors.KeyclusterError as error:
            pages[account] = error

    for batch in batched(accounts, AT_ONCE, strict=False):
        async with anyio.create_task_group() as group:
            for account in () if failures.are_too_many else batch:
                group.start_soon(fetch, account)
        for account in batch:
            while isinstance(page := pages.pop(account, None), SearchKeysResponse):
                hidden += sum(None in (key.aliases, key.details) for key in page.keys)
                for key in page.keys:
                    if is_selected(key, unused_days=options.unused_days, used_days=options.used_days):
                        yield _row(account, key)
                if page.next_marker is None:
                    failures.reset()
                    break
                await fetch(account, page.next_marker)
            else:
                if page is not None and (account.is_own or isinstance(page, errors.AccessDeniedException)):
                    raise page  # The region's message names the missing permission or scope.
                omissions.append(failures.add(account, page))
            show(done := done + 1, len(accounts))
    if not options.all_accounts:  # Nothing is hidden from an auditor.
        omissions += await unsearched(client, filters)
    if hidden:
        omissions.append(f"{hidden:,} keys lack columns: those need {_PERMISSIONS}")


async def _accounts(client: KeyClient, options: argparse.Namespace) -> Sequence[Account]:
    if options.all_accounts:
        return await all_in_region(client, needs=NEEDS_TEXT)
    own = (await client.sts.get_caller_identity()).account or ""
    listed = await if_allowed(client.list_accounts(name=own))  # Only operators know names.
    return [Account(own, (listed.accounts[0].name or "") if listed and listed.accounts else "", is_own=True)]


def _row(account: Account, key: FoundKey) -> Row:
    summary, details, use = key.summary, key.details, key.last_use
    return Row(
        account=account.id,
        account_name=account.name or None,
        key_id=key.key_id,
        key_arn=key.key_arn,
        aliases=key.aliases,
        spec=summary.key_spec if summary else None,
        usage=summary.key_usage if summary else None,
        origin=summary.origin if summary else None,
        manager=summary.key_manager if summary else None,
        state=summary.key_state if summary else None,
        created=summary.creation_date if summary else None,
        age_days=int(max(0, time.time() - summary.creation_date) // DAY_S) if summary else None,
        is_rotating=details.is_rotating if details else None,
        material_created=details.material_date if details else None,
        last_used=use.timestamp if use else None,
        use_tracked_since=use.tracking_start_date if use else None,
    )


def _csv_cells(row: Row) -> list[object]:
    times = ("created", "material_created", "last_used", "use_tracked_since")
    cells: dict[str, Any] = row._asdict() | {"aliases": " ".join(row.aliases or ())}
    return [iso_time(cell) if name in times and cell is not None else cell for name, cell in cells.items()]


def _table_cells(row: Row) -> list[str]:
    rotates = None if row.is_rotating is None else "yes" if row.is_rotating else "no"
    unused = row.use_tracked_since and f"none since {iso_time(row.use_tracked_since)}"
    used = iso_time(row.last_used) if row.last_used else unused
    cells = row.key_id, row.spec, row.origin, row.state, row.age_days, rotates, used
    return [row.account, row.account_name or "-", *("?" if cell is None else str(cell) for cell in cells)]
