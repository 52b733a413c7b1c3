"""`keycluster test bench --emulators` measures the installed emulators, and names the missing ones."""

import json
import sys

import pytest

from keycluster.cli.main import main
from keycluster.node.common.system.resources import usable_cores
from keycluster.simulations.benchmarks import emulators
from keycluster.simulations.benchmarks.emulators import ONE_PROCESS, Emulator

QUICKLY = ["test", "bench", "--emulators", "--seconds", "0.2", "--rounds", "1"]


@pytest.mark.nightly
def test_a_node_and_moto_are_measured_in_one_run(monkeypatch, capsys) -> None:
    missing = Emulator("other", "get it", lambda: None, {})
    monkeypatch.setattr(emulators, "EMULATORS", (emulators.EMULATORS[0], missing))
    assert main([*QUICKLY, "--json"]) == 0
    printed = capsys.readouterr()
    ours, *alone, moto = json.loads(printed.out)["rows"]
    assert [row["server"] for row in alone] == [ONE_PROCESS] * (usable_cores() > 1)
    assert (ours["server"], ours["ratio"], moto["server"]) == ("Keycluster", 1, "moto")
    assert moto["ratio"] == pytest.approx(ours["per_s"] / moto["per_s"])
    assert 0 < ours["processor_us"] < moto["processor_us"]
    assert 0 < ours["load_us"] < ours["processor_us"]
    assert "other isn't installed: get it" in printed.err


@pytest.mark.nightly
def test_an_emulator_that_does_not_start_is_one_line(monkeypatch, capsys) -> None:
    monkeypatch.setattr(emulators, "EMULATORS", (Emulator("other", "", lambda: [sys.executable, "-c", ""], {}),))
    assert main(QUICKLY) == 1
    assert capsys.readouterr().err == "keycluster: other doesn't start\n"


@pytest.mark.parametrize("more", [("--rate", "5"), ("--rounds", "0"), ("--seconds", "241"), ("--seconds", "-1")])
def test_what_can_not_be_measured_is_a_mistake_of_the_command_line(more) -> None:
    assert main([*QUICKLY, *more]) == 2
