"""A process that executes runs one at a time: `python -m keycluster.simulations.campaign.worker MODULE [CODE]`.

If the code hash CODE is given, the worker must be running the compiled build of that code (`compiled.py`).

Each input line is a job in JSON, and each output line is a result. The first output line lists the supported faults.
Simulations patch their process (trio's scheduler, the counters of marks) and may hang or kill it. In a worker this
costs only one run, and is reported as that seed's failure.

Standard output is reserved for results; anything that a run prints goes to standard error. The process exits when its
input closes, even in the middle of a run, since nobody would read the result.
"""

import json
import os
import queue
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol, TextIO, cast

from keycluster.cluster.marks import all_marks
from keycluster.simulations.campaign.compiled import require_compiled
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.runs import Failure, RunSpec, SeedReport, Simulator
from keycluster.simulations.timeline import draw
from keycluster.simulations.trace import Trace

MODULES = {
    Simulator.CORE: "keycluster.simulations.core.run",
    Simulator.REGION: "keycluster.simulations.region.run",
    Simulator.LINKED: "keycluster.simulations.linked.run",
}
TRACEBACK_LINES = 6  # The number of traceback lines reported for an uncaught exception. A replay shows the rest.


class SimulatorModule(Protocol):
    """The interface of a simulator's module."""

    SUPPORTED: tuple[FaultKind, ...]
    run: Callable[..., SeedReport]


def load(module: str) -> SimulatorModule:
    """Loads a simulator by its module's name."""
    return cast(SimulatorModule, import_module(module))


def run_job(simulator: SimulatorModule, job: dict[str, Any]) -> SeedReport:
    """Executes one run, and draws its timeline if the job asks for it. An uncaught exception in the run is reported as
    its failure."""
    spec = RunSpec.from_json(job["spec"])
    trace = Trace(keep=True) if job.get("draw_to") else None
    began = time.monotonic()
    try:
        report = simulator.run(spec, trace=trace)
    except Exception as error:  # noqa: BLE001
        last = traceback.format_exc().strip().splitlines()[-TRACEBACK_LINES:]
        text = "\n".join([f"{type(error).__name__}: {error}", *last])
        report = SeedReport(spec=spec, failures=[Failure("exception", text)])
        if trace is not None:
            report.trace_sha256 = trace.sha256()
    report.wall_s = report.wall_s or time.monotonic() - began
    if trace is not None:
        draw.write(Path(job["draw_to"]), report, trace.records())
    return report


def result_line(report: SeedReport, marks: dict[str, list[str]]) -> dict[str, Any]:
    """Returns the result in the form that `pool` reads."""
    return {
        "report": report.to_json(),
        "drawn": None if report.drawn is None else report.drawn.to_json(),
        "marks": marks,
    }


def _lines_until_end(source: TextIO) -> Iterator[str]:
    """Yields the lines of `source`. When `source` closes, the process exits immediately."""
    lines: queue.SimpleQueue[str] = queue.SimpleQueue()

    def read() -> None:
        for line in source:
            lines.put(line)
        os._exit(0)

    threading.Thread(target=read, daemon=True).start()
    while True:
        yield lines.get()


def main() -> None:
    answers = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    simulator = load(sys.argv[1])
    for code in sys.argv[2:]:
        require_compiled(code)

    def answer(value: dict[str, Any]) -> None:
        answers.write(json.dumps(value) + "\n")
        answers.flush()

    answer({"supported": [kind.value for kind in simulator.SUPPORTED]})
    for line in _lines_until_end(sys.stdin):
        report = run_job(simulator, json.loads(line))
        answer(result_line(report, {mark.name: list(mark.within) for mark in all_marks()}))


if __name__ == "__main__":
    main()
