"""Measures the time of common CLI calls at this checkout and at an earlier commit, in alternating rounds.

Both run on this interpreter and its libraries, and call the same region.
"""

import os
import resource
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

import pytest

from keycluster.simulations.benchmarks.processes import region
from tests.support.released import ROOT, unpack

COMMIT = os.environ.get("KEYCLUSTER_BESIDE")
pytestmark = pytest.mark.skipif(not COMMIT, reason="a measurement: KEYCLUSTER_BESIDE=COMMIT")
ROUNDS = 40


def cpu_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@pytest.mark.timeout(600)
def test_time_of_a_call(tmp_path: Path) -> None:
    unpack(COMMIT, earlier := tmp_path / "source")
    with region(tmp_path / "region", nodes=1) as running:
        variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        variables |= {"KEYCLUSTER_ENDPOINTS": str(running.endpoints_file), "PYTHONPYCACHEPREFIX": str(tmp_path / "pyc")}

        def call(source: Path, words: str, given: bytes = b"") -> bytes:
            command = [sys.executable, "-m", "keycluster", *words.split()]
            return subprocess.run(
                command, cwd=source, env=variables, input=given, capture_output=True, check=True
            ).stdout

        def cost(source: Path, words: str, given: bytes) -> tuple[float, float]:
            began, before = time.perf_counter(), cpu_seconds_of_children()
            call(source, words, given)
            return time.perf_counter() - began, cpu_seconds_of_children() - before

        call(ROOT, "key create --alias alias/app")
        encrypt = "data encrypt --key alias/app"
        inputs = {
            "key describe alias/app": b"",
            encrypt: b"secret",
            "data decrypt": call(ROOT, encrypt, b"secret"),
            "key list": b"",
            "status": b"",
            "--help": b"",
        }
        print(f"\n{'median seconds':<40}{COMMIT:>10}{'now':>8}{'ratio':>8}")
        for words, given in inputs.items():
            # The first round fills the bytecode cache.
            _, *rounds = [(cost(earlier, words, given), cost(ROOT, words, given)) for _ in range(1 + ROUNDS)]
            for index, clock in enumerate(("elapsed", "CPU")):
                pairs = [(old[index], new[index]) for old, new in rounds]
                then, now = map(median, zip(*pairs, strict=True))
                print(f"{words:<32}{clock:<8}{then:>10.3f}{now:>8.3f}{median(new / old for old, new in pairs):>8.2f}")
