"""Runs a simulation for many seeds (a campaign), on one or several machines, and counts each seed's result once."""

import contextlib
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from keycluster.cluster.types import SECOND
from keycluster.simulations.campaign import remote
from keycluster.simulations.campaign.findings import Findings
from keycluster.simulations.campaign.pool import Job, JobResult, Pool
from keycluster.simulations.campaign.totals import Totals
from keycluster.simulations.runs import RunSpec, SeedReport

SIMULATED_S_PER_S = 100.0  # The speed of the interpreted core simulator on one CPU core.


@dataclass(frozen=True, slots=True)
class CampaignOptions:
    template: RunSpec
    """The specification that all runs share. Its seed is the first one."""
    module: str
    """The simulator's module."""
    count: int | None
    """The number of consecutive seeds. None means as many as fit into `seconds`."""
    seconds: float | None = None
    """No run starts after this many seconds."""
    workers: int = 1
    limit_s: float = 300.0
    """The limit on the wall time of one run."""
    scheduler: str | None = None
    """The address of a Dask scheduler whose workers execute the runs instead of local processes."""
    is_compiled: bool | None = False
    """Whether runs use the code compiled by mypyc (`compiled.py`). With None, local runs use it if it is cached or
    worth compiling."""

    @property
    def simulated_s(self) -> float:
        """The total simulated time of all runs. For a campaign limited by real time, this is an estimate for one CPU
        core."""
        if self.count is None:
            return (self.seconds or 0.0) * SIMULATED_S_PER_S
        return self.count * self.template.time_ns / SECOND

    def jobs(self) -> Iterator[Job]:
        ends = None if self.seconds is None else time.monotonic() + self.seconds
        seed = self.template.seed
        while (self.count is None or seed < self.template.seed + self.count) and (
            ends is None or time.monotonic() < ends
        ):
            yield Job(replace(self.template, seed=seed))
            seed += 1


OnDone = Callable[[SeedReport, Path | None], None]
"""Called after each run, with the path of the replay file if the run failed."""


def run_campaign(
    options: CampaignOptions,
    totals: Totals,
    findings: Findings,
    on_done: OnDone,
    *,
    compiled: Path | None = None,
    tell: Callable[[str], None] = lambda text: None,
) -> None:
    """Executes all runs. Local workers use the code in the directory `compiled`; remote workers compile their own.

    `tell` receives progress messages until the first run starts. After an exception, including Ctrl-C, `totals` and
    `findings` hold the results so far. Raises `pool.WorkerWontStart`, `remote.RemoteFailed`, or `OSError` if a failure
    can't be saved.
    """
    findings.make_folder()
    if options.scheduler is not None:
        remotely = remote.completed(
            options.scheduler,
            options.module,
            options.jobs(),
            limit_s=options.limit_s,
            is_compiled=bool(options.is_compiled),
            tell=tell,
        )
        _count(remotely, totals, findings, on_done)
        return
    with Pool(options.module, workers=options.workers, limit_s=options.limit_s, compiled=compiled) as pool:
        _count(pool.completed(options.jobs()), totals, findings, on_done)


def _count(outcomes: Generator[JobResult], totals: Totals, findings: Findings, on_done: OnDone) -> None:
    seen: set[int] = set()
    with contextlib.closing(outcomes):
        for done in outcomes:
            if done.report.spec.seed in seen:
                continue
            seen.add(done.report.spec.seed)
            totals.add(done.report, done.marks)
            on_done(done.report, _kept(done.report, findings, on_done) if done.report.failures else None)


def _kept(report: SeedReport, findings: Findings, on_done: OnDone) -> Path:
    try:
        return findings.keep(report)
    except OSError:
        on_done(report, None)  # Report at least the seed.
        raise
