"""Makes the toy simulator available to this process and its children."""

from pathlib import Path

import pytest

from keycluster.cluster.types import SECOND
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.paths import SUPPORT


@pytest.fixture
def toy(monkeypatch: pytest.MonkeyPatch) -> str:
    """The toy's module name. Workers inherit the path on which to find it."""
    monkeypatch.syspath_prepend(str(SUPPORT / "simulations/campaign"))
    return "toy_simulator"


@pytest.fixture
def spec() -> RunSpec:
    """A run spec with seed 1, which finds no failure."""
    return RunSpec(Simulator.CORE, 1, 10 * SECOND)


@pytest.fixture
def told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file in which slow toy runs log their seed and their parent process."""
    path = tmp_path / "told"
    path.touch()
    monkeypatch.setenv("TOY_DONE", str(path))
    return path
