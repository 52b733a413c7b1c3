"""Bills are exact, and price files are read strictly."""

from datetime import UTC, datetime
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.prices import Prices, PricesMalformed, load_prices, make_bill, parse_prices
from keycluster.trail.reading.usage import CallCount, Key, KeyHours, Usage

FILE = b"""
currency = "USD"
key_month = 1.00

[families.symmetric]
operations = ["*"]
price = 0.03
per = 10_000
free = 20_000

[families.asymmetric]
operations = ["Sign", "Verify"]
price = 0.15
per = 10_000
"""
KEY = Key("us-east-1", "k")


def usage(*, calls: dict[str, tuple[int, int]], hours: int = 0) -> Usage:
    month = Month(datetime(2026, 12, 1, tzinfo=UTC))
    counts = [CallCount(KEY, operation, *count) for operation, count in calls.items()]
    return Usage("111122223333", month, month.end, None, counts, [KeyHours(KEY, None, 0, hours)])


def amounts(prices: Prices, used: Usage) -> dict[str, str]:
    bill = make_bill(used, prices)
    return {line.item: str(line.amount) for line in bill.lines} | {"total": str(bill.total)}


def test_a_bill() -> None:
    """With AWS's prices, each line is rounded half up, and the total is their sum."""
    used = usage(calls={"Decrypt": (99_000, 0), "Encrypt": (1_000, 0), "Sign": (5_000, 0)}, hours=744 + 372)
    assert amounts(parse_prices(FILE), used) == {
        "symmetric": "0.24",
        "asymmetric": "0.08",
        "keys": "1.50",
        "total": "1.82",
    }


def test_refused_calls_are_free_unless_the_file_says_otherwise() -> None:
    """Callers don't pay for a node that couldn't serve them."""
    used = usage(calls={"Sign": (100_000, 40_000)})
    assert amounts(parse_prices(FILE), used)["asymmetric"] == "0.90"
    assert amounts(parse_prices(b"refused_calls = true\n" + FILE), used)["asymmetric"] == "1.50"


def test_calls_without_a_price_are_counted() -> None:
    """The bill has to say that it lacks them."""
    prices = parse_prices(FILE.replace(b'"*"', b'"Encrypt"'))
    assert make_bill(usage(calls={"Decrypt": (7, 2), "Encrypt": (1, 0)}), prices).without_price == 5


@given(st.integers(0, 10**15), st.decimals(0, 10**6, places=6), st.integers(1, 10**9))
def test_no_amount_is_off_by_more_than_half_a_unit(calls: int, price: Decimal, per: int) -> None:
    text = f'currency = "¥"\ndecimals = 0\n[families.x]\nprice = {price}\nper = {per}\noperations = ["*"]'
    amount = make_bill(usage(calls={"Encrypt": (calls, 0)}), parse_prices(text.encode())).lines[0].amount
    exact_units = int(price.scaleb(6)) * calls * 2
    assert -(10**6) * per < exact_units - int(amount) * 2 * 10**6 * per <= 10**6 * per or amount == 0


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ((b'"USD"', b'""'), "currency: 1 to 16 characters"),
        ((b"1.00", b"-1.00"), "key_month: a price from 0"),
        ((b"0.03", b"nan"), "families.symmetric.price: a price from 0"),
        ((b"0.03", b"1e-999999999"), "families.symmetric.price: a price from 0"),
        ((b"0.03", b"1e999999999"), "families.symmetric.price: a price from 0"),
        ((b"0.03", b'"dear"'), "families.symmetric"),
        ((b"10_000", b"0"), "`per` is at least 1"),
        ((b"10_000", b"1.5"), "families"),
        ((b"free", b"fre"), "unknown field `fre`"),
        ((b'"Sign"', b'"*"'), "families.asymmetric.operations: symmetric has '*' too"),
        ((b"key_month = 1.00", b"key_month = "), "Invalid value"),
        ((b"USD", b"\xff"), "UTF-8"),
        ((b"key_month", b"a." * 20_000 + b"a"), "dotted key"),
    ],
)
def test_mistakes_in_a_price_file_are_named(change: tuple[bytes, bytes], said: str) -> None:
    """The one-line error gives their location."""
    assert change[0] in FILE
    with pytest.raises(PricesMalformed, match=r"\A.*\Z") as refused:
        parse_prices(FILE.replace(*change, 1))
    assert said in str(refused.value)


def test_a_price_file_has_a_limit(tmp_path) -> None:
    (tmp_path / "prices").write_bytes(FILE + b"#" * 70_000)
    with pytest.raises(OSError, match="longer than 65,536 bytes"):
        load_prices(tmp_path / "prices")


@given(st.binary(max_size=50))
def test_any_other_file_is_refused(content: bytes) -> None:
    """No other exception is raised."""
    with pytest.raises(PricesMalformed):
        parse_prices(content)


@pytest.mark.parametrize("entry", ["kms:Sign", "SIGN", "kms:Si*"])
def test_operations_are_named_as_in_policies(entry: str) -> None:
    prices = parse_prices(FILE.replace(b'"Sign"', f'"{entry}"'.encode()))
    assert amounts(prices, usage(calls={"Sign": (100_000, 0)}))["asymmetric"] == "1.50"


@pytest.mark.parametrize(
    ("entries", "said"),
    [
        ('"Sing"', "did you mean Sign"),
        ('"sts:AssumeRole"', "never charged"),
        ('"RefusedRequests"', "always refused"),
        ("", "name at least one"),
    ],
)
def test_an_entry_that_never_matches_is_refused(entries: str, said: str) -> None:
    """Otherwise its calls would silently get the price of `*`."""
    with pytest.raises(PricesMalformed, match=f"families.asymmetric.operations: .*{said}"):
        parse_prices(FILE.replace(b'"Sign", "Verify"', entries.encode()))
