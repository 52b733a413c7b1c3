"""Implements the markers `virtual_time` and `real_argon2`."""

import inspect

import pytest

from tests.support.node.cheap_argon2 import use_cheap_argon2
from tests.support.node.hsm.virtual_time import run_in_virtual_time


def pytest_itemcollected(item: pytest.Function) -> None:
    if item.get_closest_marker("virtual_time") and inspect.iscoroutinefunction(item.obj):
        item.add_marker(pytest.mark.trio(run=run_in_virtual_time))


@pytest.fixture(autouse=True)
def _cheap_argon2(request: pytest.FixtureRequest):
    with pytest.MonkeyPatch.context() as patch:  # Not the test's own, which it may undo.
        if request.node.get_closest_marker("real_argon2") is None:
            use_cheap_argon2(patch)
        yield
