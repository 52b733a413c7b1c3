"""A pytest plugin that assigns each test to a tier, which says when it runs, and selects tiers and shards.

Markers, directories and tests/gate.toml put every test in exactly one tier. The only way out of it is a skip, so
`--no-skips` turns a skip into a failure. "Tiers" in tests/README.md describes the markers.
"""

from enum import StrEnum
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test

from keycluster.simulations.shards import Shard
from tests.support.gate import read_gate

END_TO_END = ("region", "stored", "examples", "runbook")
"""Tests in these directories are slow unless a marker says otherwise."""


class Tier(StrEnum):
    QUICK = "quick"
    GATE = "gate"
    SLOW = "slow"
    NIGHTLY = "nightly"
    SEARCH = "search"
    INTEGRATIONS = "integrations"


def directory_of(item: pytest.Item) -> str:
    """Returns the name of the entry of `tests/` that contains the test, or "" for a test elsewhere."""
    tests = item.config.rootpath / "tests"
    return item.path.relative_to(tests).parts[0] if item.path.is_relative_to(tests) else ""


def tier_of(item: pytest.Item) -> Tier:
    directory, markers = directory_of(item), {marker.name for marker in item.iter_markers()}
    if directory == "integrations":
        return Tier.INTEGRATIONS
    if "search" in markers:
        return Tier.SEARCH
    if "nightly" in markers:
        return Tier.NIGHTLY
    if "slow" in markers or (directory in END_TO_END and "smoke" not in markers):
        return Tier.GATE if read_gate(item.config.rootpath).entry_of(item.nodeid) else Tier.SLOW
    return Tier.QUICK


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("keycluster")
    group.addoption("--tier", type=Tier, choices=list(Tier), action="append", help="run only this tier; repeatable")
    group.addoption("--shard", type=Shard.parse, metavar="3/12", help="run only this share of the test files")
    group.addoption("--no-skips", action="store_true", help="fail a test that is skipped, as for a missing program")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Each worker imports all test files that it collects, which would take a tenth of the gate's time."""
    if config.option.tier == [Tier.GATE] and collection_path.match("test_*.py"):
        return None if collection_path in read_gate(config.rootpath).file_seconds else True
    return None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # A shard has whole files, because the tests of a file share regions, and some build on each other.
    files = sorted({item.path for item in items})
    chosen_files = set(config.option.shard.of(files) if config.option.shard else files)
    selected, deselected = [], []
    for item in items:
        (selected if item.path in chosen_files and _is_in_chosen_tiers(item) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    if config.option.tier == [Tier.GATE]:  # A long file that started last would run alone.
        selected.sort(key=lambda item: -read_gate(config.rootpath).file_seconds[item.path])
    items[:] = selected


def _chosen_tiers(config: pytest.Config) -> list[Tier]:
    return config.option.tier or list(Tier)


def _is_in_chosen_tiers(item: pytest.Item) -> bool:
    tiers = _chosen_tiers(item.config)
    is_repeated_at_night = Tier.NIGHTLY in tiers and item.get_closest_marker("needs_host") is not None
    return tier_of(item) in tiers or is_repeated_at_night or (Tier.SEARCH in tiers and _is_property_test(item))


def _is_property_test(item: pytest.Item) -> bool:
    function = getattr(item, "obj", None)
    has_nested_property = "given" in getattr(getattr(function, "__code__", None), "co_names", ())
    return is_hypothesis_test(function) or has_nested_property


def _may_skip(item: pytest.Item) -> bool:
    is_left_to_the_night = item.get_closest_marker("needs_host") and Tier.NIGHTLY not in _chosen_tiers(item.config)
    return bool(is_left_to_the_night)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    report = yield
    if report.skipped and item.config.option.no_skips and not _may_skip(item):
        _fail(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Covers a module that skips itself while it is imported."""
    report = yield
    if report.skipped and collector.config.option.no_skips:
        _fail(report)
    return report


def _fail(report: pytest.TestReport | pytest.CollectReport) -> None:
    if hasattr(report, "wasxfail"):
        reason = f"Expected to fail: {report.wasxfail}"
        del report.wasxfail  # With it, pytest wouldn't count the failure for its exit status.
    else:
        _file, _line, reason = report.longrepr
    report.outcome = "failed"
    report.longrepr = f"{reason}\nSo no tier runs this test. Install what it needs, or see 'Tiers' in tests/README.md."


def pytest_sessionfinish(session: pytest.Session) -> None:
    """With more shards than files, some shards are empty. That is no error."""
    shard = session.config.option.shard
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and shard and shard.number > 1:
        session.exitstatus = pytest.ExitCode.OK
