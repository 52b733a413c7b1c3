"""The manual's table of faults matches the faults that each simulator and torture can inject."""

import re
from pathlib import Path

from keycluster.simulations.campaign.worker import MODULES, load
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.runs import Simulator
from keycluster.simulations.torture.run import SUPPORTED as TORTURE

MANUAL = Path(__file__).parents[2] / "docs/internals/simulation.md"
PROGRAMS = ("core", "region", "linked", "torture")
ROW = re.compile(r"^\| (`[a-z`, -]+`) \| (all|(?:core|region|linked)[a-z, ]*) \|$", re.MULTILINE)


def in_manual() -> list[tuple[str, set[str]]]:
    """Returns the simulators that the manual lists for each kind."""
    return [
        (kind.strip("`"), set(PROGRAMS if programs == "all" else programs.split(", ")))
        for kinds, programs in ROW.findall(MANUAL.read_text())
        for kind in kinds.split(", ")
    ]


def test_manual_says_who_does_which_faults() -> None:
    """Its table has each kind once, and no others."""
    supported = {
        "core": load(MODULES[Simulator.CORE]).SUPPORTED,
        "region": load(MODULES[Simulator.REGION]).SUPPORTED,
        "linked": load(MODULES[Simulator.LINKED]).SUPPORTED,
        "torture": TORTURE,
    }
    done_by = {kind.value: {name for name, kinds in supported.items() if kind in kinds} for kind in FaultKind}
    assert dict(in_manual()) == done_by
    assert len(in_manual()) == len(FaultKind)
