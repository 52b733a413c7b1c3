"""Implements the marker `real_argon2`."""

import pytest

from tests.support.node.cheap_argon2 import use_cheap_argon2


@pytest.fixture(autouse=True)
def _cheap_argon2(request: pytest.FixtureRequest):
    with pytest.MonkeyPatch.context() as patch:  # Not the test's own, which it may undo.
        if request.node.get_closest_marker("real_argon2") is None:
            use_cheap_argon2(patch)
        yield
