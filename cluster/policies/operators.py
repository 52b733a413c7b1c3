"""Condition operators, which compare the values in a policy with a value from a request.

A comparison parses the policy's values once, and returns a function of one value from a request. A negated operator
reuses the same comparison and inverts its result. A request value that doesn't have the operator's type (a word where a
number should be) equals nothing.

The syntax of dates and numbers is defined here, because Python's own parsers accept more from release to release.
Parsed values are cached briefly, because the next statement often tests the same value of the same request.

Source: IAM User Guide, "Condition operators".
"""

import re
from calendar import timegm
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import lru_cache
from operator import eq, ge, gt, le, lt
from typing import Any, Final

from msgspec import Struct

from keycluster.cluster.policies.arns import check_arn, matches_arn, resolve_arn
from keycluster.cluster.policies.budget import Meter
from keycluster.cluster.policies.condition_keys import ValueType, fold
from keycluster.cluster.policies.patterns import LOOKUP_STEPS, Matcher, Template, ValueOf, literal, matches_any, resolve
from keycluster.cluster.policies.value_syntax import IPV4, MAPPED, parse_address, parse_base64

Comparison = Callable[[Sequence[Template], Meter], Matcher]
"""Compiles a policy's values into a matcher. Raises ValueError for a value that doesn't have the operator's type."""

BOUND_STEPS: Final = 150
"""The cost of comparing with one number, date or address range."""
FOLD_STEPS: Final = 70
"""The cost of case-folding one character."""

_NUMBER: Final = re.compile(r"-?[0-9]{1,19}(\.[0-9]{1,9})?")
_DATE: Final = re.compile(
    r"([0-9]{4})(?:-([0-9]{2})(?:-([0-9]{2})"
    r"(?:[Tt]([0-9]{2}):([0-9]{2})(?::([0-9]{2})(?:\.[0-9]{1,9})?)?([Zz]|[-+][0-9]{2}:[0-9]{2}))?)?)?"
)
_SECONDS: Final = re.compile(r"[0-9]{5,12}")  # Four digits are a year.
_NETWORK: Final = re.compile(r"[0-9A-Fa-f:.]+(/[0-9]{1,3})?")
_IPV4_NETWORK: Final = re.compile(rf"{IPV4}(?:/(0?3[0-2]|0?[0-2]?[0-9]))?")


@lru_cache(maxsize=64)
def parse_number(text: str) -> Decimal:
    """Parses a decimal number. Raises ValueError."""
    if _NUMBER.fullmatch(text) is None:
        raise ValueError(f"{text} is not a number")
    return Decimal(text)


@lru_cache(maxsize=64)
def parse_date(text: str) -> int:
    """Parses an ISO 8601 date, in the W3C's profile, or a number of seconds, and returns seconds since 1970.

    Fractions of a second are ignored. Raises ValueError.
    """
    if _SECONDS.fullmatch(text):
        return int(text)
    found = _DATE.fullmatch(text)
    if found is None:
        raise ValueError(f"{text} is not a date")
    year, month, day, hour, minute, second = (int(part or 0) for part in found.groups()[:6])
    month, day = month if found[2] else 1, day if found[3] else 1
    if not (year and 1 <= month <= 12 and 1 <= day <= 31 and hour <= 23 and minute <= 59 and second <= 60):
        raise ValueError(f"{text} is not a date")
    seconds = timegm((year, month, day, hour, minute, second))
    zone = found[7] or "Z"
    if zone in "Zz":
        return seconds
    ahead = int(zone[1:3]) * 3600 + int(zone[4:]) * 60
    return seconds - ahead if zone[0] == "+" else seconds + ahead


def _texts(values: Sequence[Template]) -> list[str]:
    """Returns the strings of values that have no wildcards."""
    return [literal(value) or "" for value in values]


def _ordered(parse: Callable[[str], Any], holds: Callable[[Any, Any], bool]) -> Comparison:
    def matches(bounds: tuple[Any, ...], value: str) -> bool:
        try:
            found = parse(value)
        except ValueError:
            return False
        for bound in bounds:  # noqa: SIM110  # There is usually only one, and a generator would cost more.
            if holds(found, bound):
                return True
        return False

    def compare(values: Sequence[Template], _meter: Meter) -> Matcher:
        bounds = tuple(map(parse, _texts(values)))
        return Matcher(matches, bounds, LOOKUP_STEPS + BOUND_STEPS * len(bounds))

    return compare


class _Folded(Struct, frozen=True, gc=False):
    allowed: frozenset[str]
    longest: int

    def has(self, value: str) -> bool:
        return len(value) <= self.longest and fold(value) in self.allowed


def _ignoring_case(values: Sequence[Template], _meter: Meter) -> Matcher:
    allowed = frozenset(map(fold, _texts(values)))
    longest = max(map(len, allowed), default=0)
    return Matcher(_Folded.has, _Folded(allowed, longest), 2 * LOOKUP_STEPS + FOLD_STEPS * longest)


def _resolve_to_fold(template: Template, value_of: ValueOf, meter: Meter) -> Template | None:
    resolved = resolve(template, value_of, meter)
    if resolved is not None:
        meter.spend(FOLD_STEPS * len(literal(resolved) or ""))
    return resolved


def _boolean(values: Sequence[Template], meter: Meter) -> Matcher:
    if not set(map(fold, _texts(values))) <= {"true", "false"}:
        raise ValueError("a boolean is true or false")
    return _ignoring_case(values, meter)


def _binary(values: Sequence[Template], meter: Meter) -> Matcher:
    allowed = frozenset(parse_base64(text, meter.version) for text in _texts(values))
    return Matcher(_has_bytes, allowed, 2 * LOOKUP_STEPS, 4)


def _has_bytes(allowed: frozenset[bytes], value: str) -> bool:
    return value.encode(errors="surrogatepass") in allowed


def _network(text: str) -> tuple[int, int, int]:
    """Parses an address range into its IP version, its number of host bits, and its network bits."""
    if found := _IPV4_NETWORK.fullmatch(text):  # Policies list these by the thousand, and `ipaddress` is slow.
        a, b, c, d, length = map(int, found.groups("32"))
        return 4, 32 - length, (a << 24 | b << 16 | c << 8 | d) >> 32 - length
    if _NETWORK.fullmatch(text) is None:
        raise ValueError(f"{text} is not an address range")
    written, _, prefix = text.partition("/")
    free, address = 128 - int(prefix or 128), None
    with suppress(ValueError):
        address = parse_address(written)
    if address is None or ":" not in written or free < 0:
        raise ValueError(f"{text!r} does not appear to be an IPv4 or IPv6 network")
    if free <= 32 and int(address) >> 32 == MAPPED:
        raise ValueError(f"{text} is IPv4, and has to be written so")
    return 6, free, int(address) >> free


@lru_cache(maxsize=64)
def _host(text: str) -> tuple[int, int]:
    """Parses an address into its IP version and its value as an integer. Raises ValueError."""
    bits = int(address := parse_address(text))
    # A dual-stack socket reports IPv4 callers in the mapped form.
    return (4, bits & 0xFFFF_FFFF) if bits >> 32 == MAPPED else (address.version, bits)


def _address(values: Sequence[Template], _meter: Meter) -> Matcher:
    networks = tuple(map(_network, _texts(values)))
    return Matcher(_has_host, networks, LOOKUP_STEPS + BOUND_STEPS * len(networks), 20)


def _has_host(networks: tuple[tuple[int, int, int], ...], value: str) -> bool:
    try:
        version, bits = _host(value)
    except ValueError:
        return False
    for of, free, fixed in networks:  # noqa: SIM110  # A generator would cost more.
        if version == of and bits >> free == fixed:
            return True
    return False


@dataclass(frozen=True, slots=True)
class Operator:
    """One entry in the table of condition operators."""

    compare: Comparison
    types: frozenset[ValueType]
    """The types of condition key that it applies to; on others it would never match. STRING is always included, because
    a caller can put any kind of value into an encryption context."""
    is_negated: bool = False
    has_wildcards: bool = False
    has_variables: bool = False
    check: Callable[[Template], object] | None = None
    """Raises ValueError for a value that is invalid regardless of its variables' values."""
    resolve: Callable[[Template, ValueOf, Meter], Template | None] = resolve
    """Substitutes values for variables."""
    is_search: bool = False
    """Whether a request's value is compared with each of the policy's values in turn, rather than looked up."""
    read_steps: int = 400
    """The cost of parsing one value in the policy."""
    read_colon_steps: int = 0
    """Added to `read_steps` for each colon in the value."""
    parse_steps: int = 0
    """The cost of parsing one request value of a String key. Other keys have one value per request, which is cached."""

    @property
    def opposite(self) -> Operator:
        return replace(self, is_negated=True)


_ALL: Final = frozenset(ValueType)
_NUMBERS: Final = frozenset({ValueType.STRING, ValueType.NUMBER, ValueType.SECONDS})
_DATES: Final = frozenset({ValueType.STRING, ValueType.DATE, ValueType.SECONDS})
_ORDERS: Final = {
    "Equals": eq,
    "LessThan": lt,
    "LessThanEquals": le,
    "GreaterThan": gt,
    "GreaterThanEquals": ge,
}

_EQUALS: Final = Operator(matches_any, _ALL, has_variables=True)
_EQUALS_IGNORING_CASE: Final = Operator(
    _ignoring_case, _ALL, has_variables=True, resolve=_resolve_to_fold, read_steps=700
)
_LIKE: Final = Operator(matches_any, _ALL, has_wildcards=True, has_variables=True, is_search=True)
_ARN: Final = Operator(
    matches_arn,
    frozenset({ValueType.STRING, ValueType.ARN}),
    has_wildcards=True,
    has_variables=True,
    check=check_arn,
    resolve=resolve_arn,
    is_search=True,
    read_steps=2_500,
)
_ADDRESS: Final = Operator(
    _address,
    frozenset({ValueType.STRING, ValueType.ADDRESS}),
    is_search=True,
    read_steps=1_600,
    read_colon_steps=3_500,
    parse_steps=10_000,
)
_NUMERIC: Final = {
    f"Numeric{name}": Operator(
        _ordered(parse_number, order), _NUMBERS, is_search=True, read_steps=1_500, parse_steps=2_000
    )
    for name, order in _ORDERS.items()
}
_DATED: Final = {
    f"Date{name}": Operator(_ordered(parse_date, order), _DATES, is_search=True, read_steps=4_500, parse_steps=5_000)
    for name, order in _ORDERS.items()
}

OPERATORS: Final[dict[str, Operator]] = {
    "StringEquals": _EQUALS,
    "StringNotEquals": _EQUALS.opposite,
    "StringEqualsIgnoreCase": _EQUALS_IGNORING_CASE,
    "StringNotEqualsIgnoreCase": _EQUALS_IGNORING_CASE.opposite,
    "StringLike": _LIKE,
    "StringNotLike": _LIKE.opposite,
    **_NUMERIC,
    "NumericNotEquals": _NUMERIC["NumericEquals"].opposite,
    **_DATED,
    "DateNotEquals": _DATED["DateEquals"].opposite,
    "Bool": Operator(_boolean, frozenset({ValueType.STRING, ValueType.BOOL})),
    "BinaryEquals": Operator(_binary, frozenset({ValueType.STRING}), read_steps=1_200),
    "IpAddress": _ADDRESS,
    "NotIpAddress": _ADDRESS.opposite,
    "ArnEquals": _ARN,
    "ArnLike": _ARN,
    "ArnNotEquals": _ARN.opposite,
    "ArnNotLike": _ARN.opposite,
}
"""All condition operators except `Null`, which compares nothing."""
