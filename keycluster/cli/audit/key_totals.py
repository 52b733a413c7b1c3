"""`keycluster audit query --by-key`: the keys that the matching records name, with their owners.

Nodes and summaries total only by caller, so this reads every matching record. It keeps one total for each key.
"""

import argparse
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import Output, iso_time, print_csv
from keycluster.cli.common.trail_files import listing, open_sources
from keycluster.cluster.wire.arn import Arn
from keycluster.reports.last_use import if_allowed
from keycluster.reports.listings import all_accounts
from keycluster.trail.reading.account_names import account_names
from keycluster.trail.reading.events import KEY, Event, decode_event

FIELDS: Final = ("account", "account_name", "key_id", "region", "calls", "errors", "first", "last", "operations")
COLUMNS: Final = ("OWNER", "NAME", "KEY", "REGION", "CALLS", "ERRORS", "FIRST", "LAST", "OPERATIONS")


@dataclass(slots=True)
class _Total:
    operations: Counter[str] = field(default_factory=Counter)
    errors: int = 0
    first: float = inf
    last: float = -inf


class KeyTotals:
    def __init__(self) -> None:
        self.totals = defaultdict[tuple[str, str, str], _Total](_Total)
        """Each key's total, by its account, id and region."""
        self.keyless = 0
        """The number of calls whose records name no key."""

    def add(self, record: bytes) -> None:
        event = decode_event(record)
        keys, time = set(_keys(event)), event.event_time.timestamp()
        self.keyless += 0 if keys else event.calls
        for key in keys:
            total = self.totals[key]
            total.operations[event.operation] += event.calls
            total.errors += event.calls if event.error_code else 0
            total.first, total.last = min(total.first, time), max(total.last, time)

    def print(self, options: argparse.Namespace, output: Output, limit: int | None) -> None:
        """Prints in order of owner, so that a customer's keys are together."""
        names = _names(options) if self.totals else {}
        rows: list[tuple[Any, ...]] = [
            (
                *(account, names.get(account), key_id, region, total.operations.total(), total.errors),
                *(iso_time(total.first), iso_time(total.last), dict(total.operations.most_common())),
            )
            for (account, key_id, region), total in sorted(self.totals.items())[:limit]
        ]
        flat = [(*row[:-1], ", ".join(f"{name} {count}" for name, count in row[-1].items())) for row in rows]
        if options.csv:
            print_csv([FIELDS, *flat])
        else:
            cells = [[f"{cell:,}" if isinstance(cell, int) else cell or "-" for cell in row] for row in flat]
            output.table(COLUMNS, cells, value=[dict(zip(FIELDS, row, strict=True)) for row in rows])


def _keys(event: Event) -> Iterator[tuple[str, str, str]]:
    """A ReEncrypt has two keys. A key that only the response names may be a bare id, of the trail's own account."""
    for name in filter(None, [one.arn for one in event.resources or () if one.type == KEY] or [event.key]):
        if (arn := Arn.parse(name)) is None:
            yield event.recipient_account_id, name, event.aws_region
        elif arn.resource.startswith("key/"):
            yield arn.account, arn.resource.removeprefix("key/"), arn.region


def _names(options: argparse.Namespace) -> dict[str, str]:
    """Only operators may list the accounts' names."""
    if options.places:
        with open_sources(options.places) as sources, listing():
            return account_names(sources, uses_summaries=not options.no_summaries)
    accounts = with_client(options, lambda client: if_allowed(all_accounts(client)))
    return {one.account: one.name for one in accounts or () if one.name}
