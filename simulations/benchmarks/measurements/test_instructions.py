"""Counts the instructions of an Encrypt and a Decrypt, at this checkout and at an earlier commit.

Unlike a rate, the count doesn't depend on the machine's load. It leaves out TLS, the kernel and the spool's disk, so a
change weighs more here than in a real node.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from keycluster.simulations.benchmarks.measurements import counted_requests
from tests.support.paths import TESTS
from tests.support.released import unpack

COMMIT = os.environ.get("KEYCLUSTER_BESIDE")
pytestmark = pytest.mark.skipif(not COMMIT, reason="a measurement with valgrind: KEYCLUSTER_BESIDE=COMMIT")
GROWTH_MAX = 1.03


def instructions(source: Path, out: Path) -> list[float]:
    """Returns the instructions of one Encrypt and of one Decrypt."""
    options = "--tool=callgrind", "--instr-atstart=no", "--dump-before=getppid", f"--callgrind-out-file={out}"
    command = ["valgrind", *options, sys.executable, counted_requests.__file__]
    environment = os.environ | {"PYTHONPATH": str(source), "PYTHONHASHSEED": "0"}
    subprocess.run(command, cwd=source, env=environment, check=True, capture_output=True)
    totals = (re.search(r"^totals: (\d+)", Path(f"{out}.{part}").read_text(), re.MULTILINE) for part in (2, 3))
    return [int(total[1]) / (counted_requests.FRAMES * counted_requests.PER_FRAME) for total in totals]


@pytest.mark.timeout(900)
def test_a_request_takes_as_few_instructions_as_before(tmp_path: Path) -> None:
    unpack(COMMIT, tmp_path / "source")
    before, now = instructions(tmp_path / "source", tmp_path / "before"), instructions(TESTS.parent, tmp_path / "now")
    for operation, old, new in zip(("Encrypt", "Decrypt"), before, now, strict=True):
        print(f"\n{operation}: {new:,.0f} instructions, against {old:,.0f} at {COMMIT}: {new / old - 1:+.1%}")
    assert all(new <= GROWTH_MAX * old for old, new in zip(before, now, strict=True))
