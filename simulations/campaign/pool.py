"""A pool of local worker processes, each executing one run at a time.

A worker that dies or exceeds the time limit is killed, its run is reported as failed, and a new worker takes the next
run. Every submitted job therefore produces exactly one result.
"""

import contextlib
import json
import os
import selectors
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Self, cast

from keycluster.simulations.campaign.origin import code_sha256
from keycluster.simulations.campaign.worker import result_line
from keycluster.simulations.runs import Failure, RunSpec, SeedReport

DIED = "worker-died"
NO_END = "no-end"
"""Reported in place of a checker's name for a run that exceeded the time limit."""

START_S_MAX = 120.0
"""The limit on a worker's imports, which don't count against the limit of its first run."""
READ_BYTES = 1 << 16
STDERR_LINES = 5  # The number of lines of a dead worker's standard error that are reported.


class WorkerWontStart(Exception):
    """No worker could start. The message is the last line of its standard error, or says that it timed out."""


@dataclass(frozen=True, slots=True)
class Job:
    spec: RunSpec
    draw_to: str | None = None
    """The path for the timeline files, without an extension."""

    def to_line(self) -> str:
        return json.dumps({"spec": self.spec.to_json(), "draw_to": self.draw_to})


@dataclass(frozen=True, slots=True)
class JobResult:
    job: Job
    report: SeedReport
    marks: dict[str, list[str]] = field(default_factory=dict)
    """All coverage marks (cluster/marks.py), hit or not, each with the simulators that can reach it."""

    def to_line(self) -> str:
        """Returns the result as a line of JSON, in the form that workers write and remote workers forward."""
        return json.dumps(result_line(self.report, self.marks))


def done_from_line(job: Job, line: str | bytes) -> JobResult:
    """Parses a worker's result line for a job."""
    value: dict[str, Any] = json.loads(line)
    report = SeedReport.from_json(value["report"], job.spec)
    report.drawn = None if value["drawn"] is None else RunSpec.from_json(value["drawn"])
    return JobResult(job, report, value["marks"])


class Worker:
    """A handle to one worker process."""

    def __init__(self, module: str, compiled: Path | None) -> None:
        self.job: Job | None = None
        self.has_started = False
        self.began = time.monotonic()
        self._buffer = b""
        self._stderr: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115  # Stays open as long as the process runs.
        paths = [path for path in sys.path if path]
        command = [sys.executable, "-P", "-m", "keycluster.simulations.campaign.worker", module]
        if compiled is not None:
            paths.insert(0, str(compiled))
            command.append(code_sha256())
        # Use a separate process group, so that Ctrl-C reaches only the parent, which then kills the worker.
        self.process = subprocess.Popen(  # noqa: S603
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            process_group=0,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
        )
        self.stdin = cast(IO[bytes], self.process.stdin)
        self.stdout = cast(IO[bytes], self.process.stdout)

    def begin(self, job: Job) -> None:
        """Sends a job to an idle worker. If the worker has just died, `read` detects that from the end of its
        output."""
        self.job, self.began = job, time.monotonic()
        with contextlib.suppress(BrokenPipeError):
            self.stdin.write(job.to_line().encode() + b"\n")
            self.stdin.flush()

    def read(self) -> list[bytes] | None:
        """Returns the complete lines that have arrived, or None if the worker has exited."""
        received = os.read(self.stdout.fileno(), READ_BYTES)
        if not received:
            return None
        *lines, self._buffer = (self._buffer + received).split(b"\n")
        return lines

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in (self.stdin, self.stdout):
            with contextlib.suppress(BrokenPipeError):
                pipe.close()

    def last_words(self) -> str:
        self._stderr.seek(0)
        lines = self._stderr.read().decode(errors="replace").strip().splitlines()
        return "\n".join(lines[-STDERR_LINES:])


class Pool:
    """A pool of workers, used as a context manager. Leaving it kills all workers immediately.

    If `compiled` is a build directory from `compiled.py`, workers run that code instead of the interpreted code.
    """

    def __init__(self, module: str, *, workers: int, limit_s: float, compiled: Path | None = None) -> None:
        self._module = module
        self._compiled = compiled
        self._count = workers
        self._limit_s = limit_s
        self._workers: set[Worker] = set()
        self._selector = selectors.DefaultSelector()
        self._has_started = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for worker in list(self._workers):
            self._end(worker)
        self._selector.close()

    def completed(self, jobs: Iterable[Job]) -> Generator[JobResult]:
        """Yields each job's result as it completes. Jobs are consumed as workers become idle. To stop early, close the
        generator.

        Raises `WorkerWontStart`.
        """
        waiting = iter(jobs)
        try:
            while True:
                self._hand_out(waiting)
                busy = [worker for worker in self._workers if worker.job is not None]
                if not busy:
                    return
                yield from self._poll(busy)
        finally:
            for worker in [worker for worker in self._workers if worker.job is not None]:
                self._end(worker)

    def _hand_out(self, waiting: Iterator[Job]) -> None:
        """Gives a job to each idle worker while there are jobs left."""
        idle = [worker for worker in self._workers if worker.job is None]
        for _ in range(len(idle) + self._count - len(self._workers)):
            job = next(waiting, None)
            if job is None:
                return
            (idle.pop() if idle else self._start()).begin(job)

    def _poll(self, busy: list[Worker]) -> list[JobResult]:
        ends = min(worker.began + self._limit_of(worker) for worker in busy)
        readable = {key.data for key, _ in self._selector.select(max(0.0, ends - time.monotonic()))}
        done = [self._read(worker) for worker in readable]
        now = time.monotonic()
        done += [self._overdue(w) for w in busy if w.job is not None and now - w.began >= self._limit_of(w)]
        return [one for one in done if one is not None]

    def _limit_of(self, worker: Worker) -> float:
        return self._limit_s if worker.has_started else START_S_MAX

    def _read(self, worker: Worker) -> JobResult | None:
        lines = worker.read()
        if lines is None:
            return self._died(worker)
        outcome = None
        for line in lines:
            if not worker.has_started:  # The first line lists the supported faults, and shows that the worker started.
                self._has_started = worker.has_started = True
                worker.began = time.monotonic()
            elif worker.job is not None:
                outcome, worker.job = done_from_line(worker.job, line), None
        return outcome

    def _died(self, worker: Worker) -> JobResult | None:
        self._end(worker)
        if not self._has_started:  # Once any worker has started, a later death at startup fails only that run.
            raise WorkerWontStart(worker.last_words().rpartition("\n")[2] or "the worker ended without a word")
        status = worker.process.returncode
        how = f"signal {-status}" if status < 0 else f"status {status}"
        return self._failed(worker, DIED, f"the worker died by {how}: {worker.last_words() or 'without a word'}")

    def _overdue(self, worker: Worker) -> JobResult | None:
        self._end(worker)
        if worker.has_started:
            return self._failed(worker, NO_END, f"the run didn't end within {self._limit_s:g} s of wall time")
        problem = f"the worker didn't start within {START_S_MAX:g} s"
        if not self._has_started:
            raise WorkerWontStart(problem)
        return self._failed(worker, NO_END, problem)

    def _failed(self, worker: Worker, checker: str, message: str) -> JobResult | None:
        job, worker.job = worker.job, None
        if job is None:
            return None
        wall_s = time.monotonic() - worker.began
        return JobResult(job, SeedReport(spec=job.spec, wall_s=wall_s, failures=[Failure(checker, message)]))

    def _start(self) -> Worker:
        worker = Worker(self._module, self._compiled)
        self._workers.add(worker)
        self._selector.register(worker.stdout, selectors.EVENT_READ, worker)
        return worker

    def _end(self, worker: Worker) -> None:
        self._workers.discard(worker)
        self._selector.unregister(worker.stdout)
        worker.end()
