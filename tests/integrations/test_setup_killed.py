"""`keycluster setup` is killed before each of its writes and repeated. The result is that of an undisturbed run."""

import itertools
import json
from pathlib import Path

import pytest

from tests.support.region.setup_machine import SetupMachine

pytestmark = pytest.mark.timeout(1_800)


def test_creating_a_region(tmp_path: Path) -> None:
    model = SetupMachine(tmp_path / "model")
    model.use_custodians()
    model.run(*model.create)
    for point in itertools.count(1):
        machine = SetupMachine(tmp_path / str(point))
        machine.use_custodians()
        if not machine.is_killed(point, *machine.create):
            break
        machine.run(*machine.create)
        assert machine.files() == model.files(), point
        with machine.serving():
            machine.check_region(machine.shares())
    print(f"killed at {point - 1} points")
    assert point > 15


def test_joining_a_region(tmp_path: Path) -> None:
    """One token suffices, and the region gains one member."""
    first, model = SetupMachine(tmp_path / "first"), SetupMachine(tmp_path / "model")
    first.run(*first.create)
    with first.serving():
        model.run(*model.join, "--node", "model", given=first.token())
        for point in itertools.count(1):
            machine, token = SetupMachine(tmp_path / str(point)), first.token()
            command = (*machine.join, "--node", f"n{point}")
            if not machine.is_killed(point, *command, given=token):
                break
            machine.run(*command, given=token)
            assert machine.files() == model.files(), point
            with machine.serving():
                members = json.loads(first.run("endpoints", "update", "--json"))["Nodes"]
            assert [name for name in members if name.partition("-")[0] == f"n{point}"] == [f"n{point}"]
    print(f"killed at {point - 1} points")
    assert point > 8
