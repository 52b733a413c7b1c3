"""Runs seeds within a copy of the package: `python -m keycluster.simulations.planted.seeds FOLDER COUNT`.

It reads the first run's spec from stdin; later runs differ only in their seed. It prints one JSON line per seed and
stops after the first failure. The package must be imported from FOLDER, since searching the original for the bug would
be pointless.
"""

import json
import os
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import keycluster
from keycluster.simulations.runs import RunSpec


def main() -> int:
    folder, count = Path(sys.argv[1]), int(sys.argv[2])
    imported = Path(keycluster.__file__).resolve()
    if not imported.is_relative_to(folder.resolve()):
        print(f"keycluster was imported from {imported}, not from the copy in {folder}", file=sys.stderr)
        return 2
    first = RunSpec.from_json(sys.stdin.read())
    run = import_module(f"keycluster.simulations.{first.simulator}.run").run
    parent = os.getppid()
    for seed in range(first.seed, first.seed + count):
        if os.getppid() != parent:
            return 1  # The parent has exited.
        report = run(replace(first, seed=seed))
        print(json.dumps(report.to_json()), flush=True)
        if report.failures:
            return 0
    return 0


if __name__ == "__main__":
    sys.exit(main())
