"""Prints the reports of `keycluster audit usage`, as tables, JSON or CSV."""

import json
import sys
from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal
from typing import Any, Final, NamedTuple

from keycluster.cli.audit.usage_sources import Report
from keycluster.cli.common.audited_accounts import Account
from keycluster.cli.common.completeness import require_complete
from keycluster.cli.common.output import Output, print_csv, printable
from keycluster.cli.common.trail_files import unreadable_files
from keycluster.trail.reading.prices import Bill
from keycluster.trail.reading.usage import Usage

COLUMNS: Final = (
    "account", "month", "kind", "region", "key", "item", "quantity", "refused", "free", "amount", "currency",
)  # fmt: skip
"""The CSV columns. `kind` is `incomplete`, `calls`, `key-hours` or `charge`."""
ACCOUNTS_NAMED: Final = 3
NOTES_MAX: Final = 20


def print_report(report: Report, output: Output, *, is_csv: bool, by_owner: bool) -> None:
    """Prints the report of the only account."""
    if output.json:
        output.result(_as_json(report))
    elif is_csv:
        print_csv([COLUMNS, *_rows(report.usage, report.bill, report.omissions)])
    else:
        print(f"account {report.account}, {_title(report, by_owner)}{': incomplete' if report.omissions else ''}\n")
        _print_tables(report.usage, report.bill, output)
    for remark in () if output.json else report.remarks:
        print(f"note: {printable(remark)}", file=sys.stderr if is_csv else sys.stdout)
    require_complete([*report.omissions, *unreadable_files(report.unreadable)])


class _Sums(NamedTuple):
    calls: int
    refused: int
    key_hours: int
    amount: Decimal


class AllReports:
    """Prints each account's report as it arrives, or else keeps only its sums for the overview."""

    def __init__(self, output: Output, *, is_csv: bool, by_owner: bool) -> None:
        self._output = output
        self._is_csv = is_csv
        self._by_owner = by_owner
        self._title = self._currency = ""
        self._sums: dict[Account, _Sums | None] = {}
        self._omissions: dict[str, list[Account]] = {}
        self._remarks: dict[str, list[Account]] = {}
        """Most gaps and remarks are the whole region's, and are printed once."""
        self._unreadable: dict[str, str] = {}

    def add(self, report: Report) -> None:
        account, usage, bill = report.account, report.usage, report.bill
        if self._output.json:
            shown = {"name": account.name or None} | _as_json(report)
            print("," if self._sums else "[", json.dumps(shown), sep="\n", end="")
        elif self._is_csv:
            print_csv([] if self._sums else [(*COLUMNS, "name")])
            print_csv([(*row, account.name) for row in _rows(usage, bill, report.omissions)])
        calls, refused = sum(one.calls for one in usage.calls), sum(one.refused for one in usage.calls)
        sums = _Sums(calls, refused, usage.key_hours, bill.total if bill else Decimal(0))
        self._sums[account] = sums if report.is_counted else None
        self._title, self._currency = _title(report, self._by_owner), bill.currency if bill else self._currency
        self._unreadable |= report.unreadable
        for omission in report.omissions:
            self._omissions.setdefault(omission, []).append(account)
        for remark in () if self._output.json else report.remarks:
            self._remarks.setdefault(remark, []).append(account)

    def finish(self) -> None:
        if self._output.json:
            print("\n]" if self._sums else "[]")
        elif not self._is_csv:
            self._print_overview()
        elif not self._sums:
            print_csv([(*COLUMNS, "name")])
        notes = [f"{_named(accounts)}: {remark}" for remark, accounts in self._remarks.items()]
        more = [f"--json has {len(notes) - NOTES_MAX:,} more notes"] if len(notes) > NOTES_MAX else []
        for note in (*notes[:NOTES_MAX], *more):
            print(f"note: {printable(note)}", file=sys.stderr)
        omissions = (f"{_named(accounts)}: {omission}" for omission, accounts in self._omissions.items())
        require_complete([*omissions, *unreadable_files(self._unreadable)])

    def _print_overview(self) -> None:
        """The accounts with the most calls come first."""

        def cells(sums: _Sums | None) -> list[str]:
            found = ["-"] * 4 if sums is None else [*(f"{number:,}" for number in sums[:3]), str(sums.amount)]
            return found if self._currency else found[:3]

        incomplete = {account for accounts in self._omissions.values() for account in accounts}
        rows = [
            [account.id, account.name or "-", *cells(sums), "incomplete" if account in incomplete else ""]
            for account, sums in sorted(self._sums.items(), key=lambda pair: -pair[1].calls if pair[1] else 1)
        ]
        if counted := [sums for sums in self._sums.values() if sums]:
            rows.append(["total", "", *cells(_Sums._make(map(sum, zip(*counted, strict=True)))), ""])
        print(f"all accounts, {self._title or 'none found'}{': incomplete' if incomplete else ''}\n")
        columns = ["ACCOUNT", "NAME", "CALLS", "REFUSED", "KEY-HOURS", *filter(None, [printable(self._currency)]), ""]
        self._output.table(columns, rows, value=None)


def _named(accounts: list[Account]) -> str:
    more = f" and {len(accounts) - ACCOUNTS_NAMED:,} more" if len(accounts) > ACCOUNTS_NAMED else ""
    return ", ".join(one.name or one.id for one in accounts[:ACCOUNTS_NAMED]) + more


def _title(report: Report, by_owner: bool) -> str:
    return f"{report.usage.month}{', by owner' if by_owner else ''}"


def _print_tables(usage: Usage, bill: Bill | None, output: Output) -> None:
    calls = [
        [one.key.region, one.key.key_id or "-", one.operation, f"{one.calls:,}", f"{one.refused:,}"]
        for one in usage.calls
    ]
    sums = (sum(one.calls for one in usage.calls), sum(one.refused for one in usage.calls))
    total = ["total", "", "", *(f"{number:,}" for number in sums)]
    output.table(["REGION", "KEY", "OPERATION", "CALLS", "REFUSED"], [*calls, total], value=None)
    print()
    keys = [
        [one.key.region, one.key.key_id, _time(one.created) or "before", str(one.rotations), f"{one.hours:,}"]
        for one in usage.keys
    ]
    total = ["total", "", "", "", f"{usage.key_hours:,}"]
    output.table(["REGION", "KEY", "CREATED", "ROTATIONS", "KEY-HOURS"], [*keys, total], value=None)
    print()
    if bill is not None:
        charges = [
            [one.item, f"{one.quantity:,} {one.unit}", f"{one.free:,}", one.price, str(one.amount)]
            for one in bill.lines
        ]
        total = ["total", "", "", "", str(bill.total)]
        output.table(["CHARGE", "QUANTITY", "FREE", "PRICE", bill.currency], [*charges, total], value=None)
        print()


def _time(moment: datetime | None) -> str | None:
    """Formats a time as in audit records."""
    return None if moment is None else moment.strftime("%Y-%m-%dT%H:%M:%SZ")


def _as_json(report: Report) -> dict[str, Any]:
    usage, bill = report.usage, report.bill
    shown: dict[str, Any] = {
        "account": usage.account,
        "month": str(usage.month),
        "calls": [
            {
                "region": one.key.region,
                "key": one.key.key_id or None,
                "operation": one.operation,
                "calls": one.calls,
                "refused": one.refused,
            }
            for one in usage.calls
        ],
        "keys": [
            {
                "region": one.key.region,
                "key": one.key.key_id,
                "created": _time(one.created),
                "rotations": one.rotations,
                "key_hours": one.hours,
            }
            for one in usage.keys
        ],
        "remarks": report.remarks,
        "unreadable": sorted(report.unreadable),
    }
    if bill is not None:
        charges = [
            {
                "item": line.item,
                "quantity": line.quantity,
                "unit": line.unit,
                "free": line.free,
                "amount": str(line.amount),
            }
            for line in bill.lines
        ]
        shown["bill"] = {"currency": bill.currency, "charges": charges, "total": str(bill.total)}
    return shown | {"omissions": report.omissions}


def _rows(usage: Usage, bill: Bill | None, omissions: list[str]) -> Iterator[tuple[object, ...]]:
    """Yields the CSV rows."""
    whose = usage.account, str(usage.month)
    for omission in omissions:
        yield *whose, "incomplete", "", "", omission, "", "", "", "", ""
    for count in usage.calls:
        yield *whose, "calls", *count.key, count.operation, count.calls, count.refused, "", "", ""
    for key in usage.keys:
        yield *whose, "key-hours", *key.key, "", key.hours, "", "", "", ""
    if bill is not None:
        for line in bill.lines:
            yield *whose, "charge", "", "", line.item, line.quantity, "", line.free, line.amount, bill.currency
