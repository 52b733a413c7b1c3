"""Quoting, parsing, limits and chart geometry."""

import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.console import login_limit
from keycluster.console.charts import LABELS_MAX, column_chart
from keycluster.console.formatting import cli, url
from keycluster.console.forms import BadInput, Fields, parse_fields
from keycluster.console.login import local_path
from keycluster.console.login_limit import FAILURES_MAX, WINDOW_S, LoginLimit
from keycluster.reports.csv_cells import csv_cell


def test_a_shell_passes_each_word_of_a_command_unchanged():
    words = ["", "a b", "it's", '"$HOME"', "$(echo x)", "`echo x`", "a;b", "a\nb'\\", "\x1b[0m", "é\u202e!", "*"]
    script = 'keycluster() { printf "%s\\0" "$@"; }; ' + cli(*words, tag=["-x", "y"], all=True, none=None, no=False)
    printed = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout.decode()
    assert printed.split("\0")[:-1] == [*words, "--tag=-x", "--tag", "y", "--all"]
    assert script.isprintable()


@pytest.mark.parametrize(
    ("value", "cell"),
    [("=1+1", "'=1+1"), (" @x", "' @x"), ("\uff1d1", "'\uff1d1"), ("a;-1", "a;'-1"), ("\t=1", "\\t=1"), (-1, "-1")],
)
def test_no_csv_cell_is_a_formula(value, cell):
    assert csv_cell(value) == cell


@pytest.mark.parametrize("wanted", ["//other.test", "/\\other.test", "https://other.test", "/\t/other.test", ""])
def test_a_login_never_leads_to_another_site(wanted):
    assert local_path(wanted) == "/"


@settings(max_examples=30)
@given(st.text(min_size=1))
def test_a_link_carries_any_value(value):
    path, _, query = url("/keys", value, q=value).partition("?")
    assert path.count("/") == 2
    assert parse_fields(query.encode()).all("q") == [value]


@pytest.mark.parametrize("value", ["6", "31", "-7", "7.0", "\u0667", "9" * 5000], ids=lambda value: ascii(value[:5]))
def test_a_number_out_of_range_is_explained(value):
    with pytest.raises(BadInput, match="Days must be a whole number from 7 to 30"):
        Fields([("days", value)]).integer("days", 30, least=7, most=30)


@settings(max_examples=30)
@given(st.lists(st.integers(0, 10**9), max_size=40))
def test_columns_stay_inside_the_plot(values):
    chart = column_chart([str(value) for value in values], {"calls": values})
    assert sum(column.is_labelled for column in chart.columns) <= LABELS_MAX
    for column, value in zip(chart.columns, values, strict=True):
        assert 0 <= column.x < column.x + column.width <= 100
        assert [0 <= segment.y < 100 for segment in column.segments] == [True] * (value > 0)


def test_the_login_limit_counts_failures_per_network_and_window():
    limit = LoginLimit()
    assert all(limit.admit(f"2001:db8::{number + 1}", 0) for number in range(FAILURES_MAX))
    assert not limit.admit("2001:db8::ffff", 1)
    assert limit.admit("192.0.2.1", 1)
    limit.refund("2001:db8::1")
    assert [limit.admit("2001:db8::1", now) for now in (2, 3, WINDOW_S)] == [True, False, True]


def test_the_login_limit_forgets_the_oldest_source_when_it_is_full(monkeypatch):
    monkeypatch.setattr(login_limit, "SOURCES_MAX", 1)
    monkeypatch.setattr(login_limit, "FAILURES_MAX", 1)
    limit = LoginLimit()
    assert [limit.admit(f"192.0.2.{host}", 0) for host in (1, 1, 2, 1)] == [True, False, True, True]
