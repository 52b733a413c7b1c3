"""Fixtures for the client's tests: both event loops, in-memory keys, and fake nodes."""

from functools import partial

import pytest

from tests.support.client.fake_region import Authority, FakeRegion, RegionOf, new_authority
from tests.support.client.local_keys import LocalKeys
from tests.support.client.loops import Run, run_on


@pytest.fixture(params=["trio", "asyncio"])
def run(request: pytest.FixtureRequest) -> Run:
    """Runs an async function with a timeout of 30 seconds, once on each of the two event loops."""
    return partial(run_on, request.param)


@pytest.fixture
def keys() -> LocalKeys:
    """Two KMS keys without a node."""
    return LocalKeys()


@pytest.fixture(scope="session")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """The CA that clients of the region trust."""
    return new_authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="session")
def other_authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """An untrusted CA."""
    return new_authority(tmp_path_factory.mktemp("other-ca"))


@pytest.fixture
def region_of(authority: Authority) -> RegionOf:
    """A factory for in-process fake regions."""
    return lambda count: FakeRegion(authority, count)
