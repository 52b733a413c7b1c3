"""The compiled request path is the one that runs, and behaves like the interpreted one."""

import json
import os
import subprocess
import sys
from importlib import import_module
from importlib.machinery import ExtensionFileLoader
from pathlib import Path

import pytest

from keycluster.node.api import IS_COMPILED
from tests.compiled.run import INTERPRETED, ROOT
from tests.support.compiled.modules import MODULES
from tests.support.full import FULL

compiled_only = pytest.mark.inapplicable_if(INTERPRETED not in os.environ, reason="make test-compiled")

TRACE = """
import json, sys
from keycluster.node.api import IS_COMPILED
from keycluster.simulations.region.run import run
from keycluster.simulations.runs import RunSpec, Simulator

report = run(RunSpec(Simulator.REGION, int(sys.argv[1]), 10**10))
print(json.dumps([IS_COMPILED, report.trace_sha256, [failure.message for failure in report.failures]]))
"""


def python(checkout: Path, *arguments: str) -> str:
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    command = [sys.executable, "-P", "-c", *arguments]
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, timeout=300, check=True).stdout


def test_all_of_it_is_compiled_or_nothing() -> None:
    """The node's log reports which."""
    found = {isinstance(import_module(name).__loader__, ExtensionFileLoader) for name in MODULES}
    assert found == {IS_COMPILED} == {INTERPRETED in os.environ}


@compiled_only
def test_a_node_needs_nothing_of_the_compiler() -> None:
    loaded = python(ROOT, "import sys, keycluster.node.daemon.kms; print(*sys.modules)").split()
    assert set(MODULES) <= set(loaded)
    assert [name for name in loaded if name.startswith(("mypy", "librt"))] == []


@compiled_only
@pytest.mark.timeout(600)  # Two runs, which take up to 30 s each on a slow core of their own.
@pytest.mark.parametrize("seed", range(1, 31 if FULL else 4))
def test_a_simulated_region_has_the_interpreters_trace(seed: int) -> None:
    """The run has crashes, pauses and broken connections, so requests are cancelled at many points."""
    compiled, interpreted = (
        json.loads(python(checkout, TRACE, str(seed))) for checkout in (ROOT, Path(os.environ[INTERPRETED]))
    )
    assert (compiled[0], interpreted[0]) == (True, False)
    assert compiled[1:] == interpreted[1:]
