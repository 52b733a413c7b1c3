"""Turns usage into a bill, using the operator's price file.

    currency = "USD"
    key_month = 1.00            # a key that is billed for the whole month

    [families.symmetric]        # any name
    operations = ["*"]          # all operations that no other family has
    price = 0.03
    per = 10_000                # calls
    free = 20_000               # calls a month

Amounts are exact fractions until each line of the bill is rounded, half up. The total is the sum of the lines.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.host.toml_text import parse_toml
from keycluster.node.kms.audit.record import REFUSALS
from keycluster.trail.reading.call_counts import NO_OPERATION
from keycluster.trail.reading.filters import NeverMatches, operations_named
from keycluster.trail.reading.usage import Usage

PRICES_BYTES_MAX: Final = 65_536
PRICE_MAX: Final = 1_000_000_000
PRICE_DECIMALS_MAX: Final = 12
CURRENCY_CHARACTERS_MAX: Final = 16
DECIMALS_MAX: Final = 6


REST: Final = "*"
"""The wildcard for all operations that no family names."""
COUNTED: Final = frozenset(
    {REFUSALS, NO_OPERATION, *(name for name, operation in OPERATIONS.items() if operation.service is Service.KMS)}
)
"""The operations that count as usage."""


class PricesMalformed(Exception):
    """The price file is invalid. The message says where, and how to fix it."""


class Family(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A group of operations with one price."""

    price: Decimal
    per: int = 1
    free: int = 0
    operations: tuple[str, ...] = (REST,)


class Prices(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A validated price file."""

    currency: str
    decimals: int = 2
    """Decimal places of the amounts on the bill."""
    key_month: Decimal = Decimal(0)
    refused_calls: bool = False
    """Whether rejected calls are charged too."""
    families: dict[str, Family] = {}


@dataclass(frozen=True, slots=True)
class Line:
    """One line of a bill."""

    item: str
    quantity: int
    unit: str
    free: int
    """The part of the quantity that is free."""
    price: str
    amount: Decimal


@dataclass(frozen=True, slots=True)
class Bill:
    """The cost of a month's usage."""

    currency: str
    lines: Sequence[Line]
    without_price: int
    """Number of calls whose operation is in no family."""

    @property
    def total(self) -> Decimal:
        return sum((line.amount for line in self.lines), Decimal(0))

    def remarks(self) -> list[str]:
        text = f"{self.without_price:,} calls aren't charged: the price file has no family for their operations"
        return [text] if self.without_price else []


def load_prices(path: Path) -> Prices:
    """Reads and validates a price file. Raises OSError and `PricesMalformed`."""
    try:
        return parse_prices(read_file(path, PRICES_BYTES_MAX))
    except PricesMalformed as error:
        raise PricesMalformed(f"{path}: {error}") from None


def parse_prices(content: bytes) -> Prices:
    """Parses a price file's content. Raises `PricesMalformed`, whose message doesn't name the file."""
    try:
        # Parse as Decimal: 0.1 has no exact value as a float.
        table = parse_toml(read_text(content), parse_float=Decimal)
        for name, family in families.items() if isinstance(families := table.get("families"), dict) else ():
            try:  # One by one, because msgspec's error leaves out a dictionary's key.
                msgspec.convert(family, Family)
            except msgspec.ValidationError as error:
                raise ValueError(f"families.{name}: {error}") from None
        prices = msgspec.convert(table, Prices)
    except (ValueError, ArithmeticError) as error:  # msgspec's errors are ValueErrors.
        raise PricesMalformed(str(error).replace("`$.", "`")) from None
    for trouble in _troubles(prices):
        raise PricesMalformed(trouble)
    return prices


def _troubles(prices: Prices) -> Iterator[str]:
    if not 0 < len(prices.currency) <= CURRENCY_CHARACTERS_MAX:
        yield f"currency: 1 to {CURRENCY_CHARACTERS_MAX} characters, such as USD"
    if not 0 <= prices.decimals <= DECIMALS_MAX:
        yield f"decimals: 0 to {DECIMALS_MAX}"
    if not _is_price(prices.key_month):
        yield f"key_month: {_PRICE_TEXT}"
    owners: dict[str, str] = {}
    for name, family in prices.families.items():
        if not _is_price(family.price):
            yield f"families.{name}.price: {_PRICE_TEXT}"
        if family.per < 1 or family.free < 0:
            yield f"families.{name}: `per` is at least 1, and `free` at least 0"
        if not family.operations:
            yield f'families.{name}.operations: name at least one, or "{REST}" for all that no other family has'
        try:
            operations = _operations_of(family)
        except NeverMatches as error:
            yield f"families.{name}.operations: {error}"
            continue
        if operations and operations <= {REFUSALS, NO_OPERATION} and not prices.refused_calls:
            yield f"families.{name}.operations: these calls are always refused, and `refused_calls` is false"
        for operation in sorted(operations):
            other = owners.setdefault(operation, name)
            if other != name:
                yield f"families.{name}.operations: {other} has {operation!r} too"


def _operations_of(family: Family) -> set[str]:
    """Expands a family's entries to operation names, keeping `REST`. Raises `NeverMatches`."""
    found: set[str] = set()
    for entry in family.operations:
        named = {REST} if entry == REST else operations_named(entry) & COUNTED
        if not named:
            raise NeverMatches(f"{entry!r} is never charged: only KMS calls count as usage")
        found |= named
    return found


_PRICE_TEXT: Final = f"a price from 0 to {PRICE_MAX:,}, with at most {PRICE_DECIMALS_MAX} decimals"


def _is_price(price: Decimal) -> bool:
    """Whether the price is valid. Checks the exponent first: the exact value of 1e-999999999 would exhaust memory."""
    exponent = price.as_tuple().exponent
    return isinstance(exponent, int) and exponent >= -PRICE_DECIMALS_MAX and 0 <= price <= PRICE_MAX


def _owners(prices: Prices) -> dict[str, str]:
    return {operation: name for name, family in prices.families.items() for operation in _operations_of(family)}


def families_by_operation(prices: Prices) -> dict[str, str]:
    """Returns the family's name for each operation that has a price."""
    owners = _owners(prices)
    return {operation: family for operation in COUNTED if (family := owners.get(operation, owners.get(REST)))}


def make_bill(usage: Usage, prices: Prices) -> Bill:
    calls = dict.fromkeys(prices.families, 0)
    owners = _owners(prices)
    without_price = 0
    for count in usage.calls:
        charged = count.calls if prices.refused_calls else count.calls - count.refused
        family = owners.get(count.operation, owners.get(REST))
        if family is None:
            without_price += charged
        else:
            calls[family] += charged
    lines = [_calls_line(name, calls[name], family, prices) for name, family in prices.families.items()]
    return Bill(prices.currency, [*lines, _keys_line(usage, prices)], without_price)


def _calls_line(name: str, calls: int, family: Family, prices: Prices) -> Line:
    free = min(calls, family.free)
    amount = Fraction(family.price) * (calls - free) / family.per
    price = f"{family.price} for {family.per:,}"
    return Line(name, calls, "calls", free, price, _rounded(amount, prices.decimals))


def _keys_line(usage: Usage, prices: Prices) -> Line:
    amount = Fraction(prices.key_month) * usage.key_hours / usage.month.hours
    price = f"{prices.key_month} for {usage.month.hours}"
    return Line("keys", usage.key_hours, "key-hours", 0, price, _rounded(amount, prices.decimals))


def _rounded(amount: Fraction, decimals: int) -> Decimal:
    """Rounds half up, as bills do. Exact at any size, because no `decimal` context is involved."""
    units = int(amount * 10**decimals + Fraction(1, 2))
    return Decimal((0, tuple(map(int, str(units))), -decimals))
