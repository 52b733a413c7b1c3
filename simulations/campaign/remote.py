"""Distributes runs over many machines with Dask's `distributed`, which tracks workers and reassigns lost work.

Seeds are sent in small batches. If a worker is killed, the scheduler gives its batch to another. A batch that kills
several workers is resubmitted one seed at a time, which isolates the seed at fault without losing the others. Duplicate
results are counted once, since a run is determined by its spec.

Dask workers execute code from anyone who can reach them. Keep them and the scheduler on a private network, or use
Dask's TLS (`tls://`).
"""

import asyncio
import concurrent.futures
import contextlib
import logging
import platform
import uuid
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from importlib import import_module
from itertools import islice
from typing import Any

from keycluster.simulations.campaign.compiled import CannotCompile, compiled_code
from keycluster.simulations.campaign.origin import Origin, origin
from keycluster.simulations.campaign.pool import DIED, Job, JobResult, Pool, WorkerWontStart, done_from_line
from keycluster.simulations.runs import Failure, RunSpec, SeedReport, Simulator

# Runs per batch: a few seconds of work, to amortise the second that a process takes to start.
BATCH = {Simulator.CORE: 8, Simulator.REGION: 2, Simulator.LINKED: 2}
BATCHES_A_THREAD = 2  # One running and one queued.
CONNECT_S = 15.0
WORKERS_S = 60.0  # The timeout for the first worker to appear.
ATTEMPTS = 3  # Attempts for a single seed after its batch has failed.
_LOG = logging.getLogger(__name__)  # Used on Dask workers.
RETRIES = 2  # Retries of a batch that raised an exception, on any worker.


class RemoteFailed(Exception):
    """The campaign can't continue: there is no scheduler, there are no workers, or their code or versions differ."""


class CodeDiffers(Exception):
    """Raised on a worker whose code or package versions differ, because it would produce different runs."""


def run_batch(module: str, specs: list[str], limit_s: float, asker: dict[str, str], is_compiled: bool) -> list[str]:
    """Executes a batch on a Dask worker, in a subprocess, because the worker has threads and a simulation needs its own
    process.

    The first batch on a machine waits until the code is compiled there. `asker` is the result of `what_decides` on the
    machine that runs the campaign.
    """
    _require_same(asker, here=origin())
    jobs = [Job(RunSpec.from_json(spec)) for spec in specs]
    compiled = compiled_code(_LOG.info) if is_compiled else None
    with Pool(module, workers=1, limit_s=limit_s, compiled=compiled) as pool:
        lines = {done.job.spec.to_json(): done.to_line() for done in pool.completed(jobs)}
    return [lines[job.spec.to_json()] for job in jobs]


def what_decides(one: Origin) -> dict[str, str]:
    """Returns the code hash and versions that must match on all machines for a trace to be reproducible."""
    return {"code": one.code_sha256, **one.versions}


def _require_same(asker: dict[str, str], *, here: Origin) -> None:
    ours = what_decides(here)
    if asker["code"] != ours["code"]:
        raise CodeDiffers(f"the worker at {platform.node()} has another version of keycluster's code: {here.commit}")
    others = [f"{name} {ours.get(name)}, not {asked}" for name, asked in asker.items() if ours.get(name) != asked]
    if others:
        raise CodeDiffers(f"the worker at {platform.node()} has {', '.join(others)}")


def completed(
    address: str,
    module: str,
    jobs: Iterable[Job],
    *,
    limit_s: float,
    is_compiled: bool = False,
    tell: Callable[[str], None] = lambda text: None,
) -> Generator[JobResult]:
    """Yields each job's result as the workers of the scheduler at `address` complete it.

    `tell` receives progress messages. Raises `RemoteFailed`.
    """
    try:
        distributed: Any = import_module("distributed")  # Half of its functions have no type annotations.
    except ImportError:
        raise RemoteFailed(
            "--scheduler needs Dask: in Keycluster's source directory, run pip install '.[campaign]'"
        ) from None
    tell(f"looking for the scheduler at {address}, for {CONNECT_S:g} s at most")
    try:
        client = distributed.Client(address, timeout=CONNECT_S)
    except (OSError, ValueError) as error:
        raise RemoteFailed(f"no scheduler answers at {address}: {error}") from None
    submitted = _Submitted(client, distributed.wait, module, iter(jobs), limit_s, is_compiled=is_compiled)
    if not client.nthreads():
        tell(f"it has no workers yet: waiting for the first, for {WORKERS_S:g} s at most")
    try:
        yield from submitted.completed()
    finally:
        with contextlib.suppress(Exception):  # If the connection is lost, there is nothing to cancel.
            client.cancel(submitted.batches)
        client.close(timeout=2)


class _Submitted:
    """Submits batches to the scheduler and tracks those in flight."""

    def __init__(
        self,
        client: Any,
        wait: Any,
        module: str,
        waiting: Iterator[Job],
        limit_s: float,
        *,
        is_compiled: bool = False,
    ) -> None:
        self.batches: dict[Any, list[Job]] = {}
        self._client = client
        self._wait = wait
        self._module = module
        self._waiting = waiting
        self._limit_s = limit_s
        self._is_compiled = is_compiled
        self._attempts: Counter[str] = Counter()

    def completed(self) -> Iterator[JobResult]:
        try:
            self._client.wait_for_workers(1, timeout=WORKERS_S)
        except TimeoutError:
            raise RemoteFailed(f"no worker came to the scheduler within {WORKERS_S:.0f} s") from None
        while True:
            try:
                self._hand_out()
                if not self.batches:
                    return
                ready = self._wait(list(self.batches), return_when="FIRST_COMPLETED").done
            # Losing the scheduler cancels all futures.
            except asyncio.CancelledError, concurrent.futures.CancelledError, OSError:
                raise RemoteFailed("the scheduler is gone, and with it what it still had to do") from None
            for future in ready:
                yield from self._received(future)

    def _hand_out(self) -> None:
        threads = sum(self._client.nthreads().values())
        while len(self.batches) < max(1, threads) * BATCHES_A_THREAD:
            first = next(self._waiting, None)
            if first is None:
                return
            self._submit([first, *islice(self._waiting, BATCH[first.spec.simulator] - 1)])

    def _submit(self, jobs: list[Job]) -> None:
        specs = [job.spec.to_json() for job in jobs]
        future = self._client.submit(
            run_batch,
            self._module,
            specs,
            self._limit_s,
            what_decides(origin()),
            self._is_compiled,
            key=f"keycluster-{jobs[0].spec.seed}-{uuid.uuid4().hex}",
            retries=RETRIES,
        )
        self.batches[future] = jobs

    def _received(self, future: Any) -> Iterator[JobResult]:
        jobs = self.batches.pop(future)
        if future.status == "finished":
            lines: list[str] = future.result()
            yield from (done_from_line(job, line) for job, line in zip(jobs, lines, strict=True))
            return
        error: Any = future.exception() if future.status == "error" else None
        if isinstance(error, CodeDiffers):
            raise RemoteFailed(str(error))
        if isinstance(error, (CannotCompile, WorkerWontStart, ImportError)):
            raise RemoteFailed(f"{type(error).__name__} on a worker: {error}")
        for job in jobs:
            yield from self._again(job, error)

    def _again(self, job: Job, error: object) -> Iterator[JobResult]:
        """Resubmits the job in a batch of its own, up to `ATTEMPTS` times."""
        spec = job.spec.to_json()
        self._attempts[spec] += 1
        if self._attempts[spec] <= ATTEMPTS:
            self._submit([job])
            return
        text = f"{type(error).__name__}: {error}"
        yield JobResult(
            job, SeedReport(spec=job.spec, failures=[Failure(DIED, f"lost on every worker it was given to: {text}")])
        )
