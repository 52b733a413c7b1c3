"""`keycluster setup` is killed before each of its writes and repeated. The result is that of an undisturbed run."""

import itertools
import json
from pathlib import Path

import pytest

from tests.support.region.setup_host import SetupHost

pytestmark = pytest.mark.timeout(1_800)


def test_creating_a_region(tmp_path: Path) -> None:
    model = SetupHost(tmp_path / "model")
    model.use_custodians()
    model.run(*model.create)
    for point in itertools.count(1):
        host = SetupHost(tmp_path / str(point))
        host.use_custodians()
        if not host.is_killed(point, *host.create):
            break
        host.run(*host.create)
        assert host.files() == model.files(), point
        with host.serving():
            host.check_region(host.shares())
    print(f"killed at {point - 1} points")
    assert point > 15


def test_joining_a_region(tmp_path: Path) -> None:
    """One token suffices, and the region gains one member."""
    first, model = SetupHost(tmp_path / "first"), SetupHost(tmp_path / "model")
    first.run(*first.create)
    with first.serving():
        model.run(*model.join, "--node", "model", given=first.token())
        for point in itertools.count(1):
            host, token = SetupHost(tmp_path / str(point)), first.token()
            command = (*host.join, "--node", f"n{point}")
            if not host.is_killed(point, *command, given=token):
                break
            host.run(*command, given=token)
            assert host.files() == model.files(), point
            with host.serving():
                members = json.loads(first.run("endpoints", "update", "--json"))["Nodes"]
            assert [name for name in members if name.partition("-")[0] == f"n{point}"] == [f"n{point}"]
    print(f"killed at {point - 1} points")
    assert point > 8
