"""Settings for all tests: their tiers, their seeds and the order of files."""

import gc
import inspect
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.support")
pytest_plugins = ["tests.support.seeding", "tests.support.tiers", "tests.support.results"]

LONG = [
    Path(__file__).with_name(name)
    for name in (
        "runbook",
        "health",
        "region",
        "stored",
        "console",
        "simulations",
        "examples",
        "cli",
        "officer",
        "node",
    )
]
"""The directories with the longest files. They start first, because a long file that started last would run alone."""

# A test machine has one disk. Earlier releases ignore the variable. The tests of safety rule 7 remove it.
os.environ["KEYCLUSTER_ACCEPT_RISKS"] = "seal-on-data-disk,shares-beside-data"


def pytest_configure() -> None:
    """Lets tests interrupt the processes that they start, even if a script runs pytest in the background.

    A shell without job control starts a background command with SIGINT and SIGQUIT ignored, which all its descendants
    inherit.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(signal, "SIGQUIT"):  # The client's tests also run on Windows.
        signal.signal(signal.SIGQUIT, signal.SIG_DFL)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Pauses the garbage collector while the test files are imported, since nearly all new objects stay."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_itemcollected(item: pytest.Function) -> None:
    if item.get_closest_marker("virtual_time") and inspect.iscoroutinefunction(item.obj):
        from tests.support.virtual_time import run_in_virtual_time  # Needs Linux, unlike the client's tests.

        item.add_marker(pytest.mark.trio(run=run_in_virtual_time))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    from tests.support import fork_server, full, tiers, timing

    is_slow = tiers.tier_of(item) in (tiers.Tier.GATE, tiers.Tier.SLOW)
    fork_server.use(is_slow and not full.FULL and not item.get_closest_marker("cold_start"))
    # The file decides, because its tests share regions.
    timing.is_long = not full.FULL and not item.getparent(pytest.Module).get_closest_marker("product_timing")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The tests of a file stay together and in their order."""
    ranks = {
        file: next((rank for rank, directory in enumerate(LONG) if file.is_relative_to(directory)), len(LONG))
        for file in {item.path for item in items}
    }
    items.sort(key=lambda item: ranks[item.path])


@pytest.fixture(autouse=True, scope="module")
def _own_umask() -> Iterator[None]:
    """Keeps the private umask of a node that runs in this process from reaching later test files."""
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.fixture(autouse=True, scope="module")
def _short_collections(request: pytest.FixtureRequest) -> None:
    """Exempts the objects that outlive a test file from garbage collection.

    A full collection over all of pytest's objects pauses the process for longer than the lease of a node that runs in
    it.
    """
    # A simulated run unfreezes all objects, so a full collection after it would add a second to each of these files.
    gc.collect(1 if request.path.is_relative_to(Path(__file__).with_name("simulations")) else 2)
    gc.freeze()
