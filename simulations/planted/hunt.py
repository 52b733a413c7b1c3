"""Searches for a planted bug by running consecutive seeds in a process that imports the patched copy."""

import json
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from keycluster.simulations.planted.bugs import PlantedBug
from keycluster.simulations.planted.copies import patched_copy
from keycluster.simulations.runs import RunSpec

SEED_WALL_S_MAX = 300.0  # A patched copy may never terminate.
NO_VERDICTS = ("simulator", "linearizability-undecided")
"""Failures that reveal nothing about the product: an error in the simulator itself, or a checker that gave up."""


class HuntFails(Exception):
    """The copy doesn't run, so the search has no result."""


@dataclass(frozen=True, slots=True)
class HuntResult:
    """The result of a search. If `seed` is None, the bug wasn't found."""

    bug: PlantedBug
    seeds: int
    """The number of seeds that were run, including the last one."""
    wall_s: float
    seed: int | None = None
    checker: str = ""
    """The checker that found the bug at `seed`."""
    message: str = ""
    also_without: tuple[int, ...] = ()
    """Seeds that also fail without the patch. They don't count."""

    @property
    def as_expected(self) -> bool:
        """Whether one of the checkers named in the patch's header found the bug. A finding by any other checker may be
        an unintended side effect of the patch."""
        return self.seed is not None and self.checker in self.bug.checkers

    def to_json(self) -> dict[str, Any]:
        return {
            "bug": self.bug.name,
            "simulator": self.bug.simulator.value,
            "found": self.seed is not None,
            "as_expected": self.as_expected,
            "seed": self.seed,
            "seeds": self.seeds,
            "checker": self.checker,
            "message": self.message,
            "wall_s": round(self.wall_s, 1),
            "also_without": list(self.also_without),
        }


class Controls:
    """Control runs on the unpatched copy. Results are cached, since the same few seeds find many bugs."""

    def __init__(self, original: Path) -> None:
        self.original = original
        self._guard = threading.Lock()
        self._runs: dict[str, Future[bool]] = {}

    def finds(self, name: str, spec: RunSpec) -> bool:
        """Whether the run also fails without the bug. Thread-safe. Raises `HuntFails`."""
        key = spec.to_json()
        with self._guard:
            run, is_first = self._runs.get(key), key not in self._runs
            if run is None:
                run = self._runs[key] = Future()
        if is_first:
            try:
                [report] = run_seeds(name, spec, self.original, count=1)
                run.set_result(bool(report["failures"]))
            except BaseException as error:
                run.set_exception(error)
                raise
        return run.result()


def hunt(bug: PlantedBug, controls: Controls, *, seeds_max: int | None = None) -> HuntResult:
    """Runs seeds on a patched copy until a checker that the patch names finds the bug, or until the seed limit.

    A seed that only other checkers fail doesn't end the search: a bug has several symptoms, and any change to the
    simulator can change which of them comes first. Such a seed is the result only if no named checker finds the bug.
    Raises `HuntFails` or `PatchFails`.
    """
    original = controls.original
    begun = time.monotonic()
    most = bug.seeds_max if seeds_max is None else seeds_max
    done, also_without = 0, []
    result = HuntResult(bug, seeds=0, wall_s=0.0)
    with patched_copy(bug, of=original) as folder:
        while done < most and not result.as_expected:
            reports = run_seeds(bug.name, bug.spec(done + 1, original), folder, count=most - done)
            done += len(reports)
            failures = [failure for failure in reports[-1]["failures"] if failure["checker"] not in NO_VERDICTS]
            if not failures:
                continue
            if controls.finds(bug.name, bug.spec(done, original)):
                also_without.append(done)
                continue
            failure = next((f for f in failures if f["checker"] in bug.checkers), failures[0])
            if result.seed is None or failure["checker"] in bug.checkers:
                result = replace(result, seed=done, checker=failure["checker"], message=failure["message"])
    return replace(result, seeds=done, wall_s=time.monotonic() - begun, also_without=tuple(also_without))


def run_seeds(name: str, first: RunSpec, folder: Path, *, count: int) -> list[dict[str, Any]]:
    """Runs up to `count` seeds from `first` on, with the package in `folder`, and returns their reports.

    Stops after the first seed that fails. Raises `HuntFails`.
    """
    command = [sys.executable, "-m", "keycluster.simulations.planted.seeds", str(folder), str(count)]
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    try:
        done = subprocess.run(  # noqa: S603  # Runs our own command.
            command,
            cwd=folder,
            env=environment,
            input=first.to_json(),
            capture_output=True,
            text=True,
            check=False,
            timeout=SEED_WALL_S_MAX * count,
        )
    except subprocess.TimeoutExpired:
        raise HuntFails(f"{name}: no end after {SEED_WALL_S_MAX * count:.0f} s") from None
    reports = [json.loads(line) for line in done.stdout.splitlines()]
    if done.returncode != 0 or not reports:
        raise HuntFails(f"{name}: the copy doesn't run: {done.stderr.strip()[-2_000:]}")
    return reports


def as_text(found: HuntResult) -> str:
    """The bug's name, its simulator, the seeds and seconds that it took, and the checker that found it."""
    bug = found.bug
    seeds = str(found.seeds) if found.seed is not None else f"not in {found.seeds}"
    line = f"{bug.name:36} {bug.simulator.value:7} {seeds:>12} seeds {found.wall_s:>6.0f} s  {found.checker or '-'}"
    if found.seed is None or found.as_expected:
        return line
    return f"{line} at seed {found.seed}, not {' or '.join(bug.checkers)}"
