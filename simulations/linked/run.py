"""One run of two linked regions, from a seed to a report. It has these phases:

- The operators link the regions.
- Faults and workload, for the time that the spec sets. Weeks or months pass in between.
- Independence: both regions are healed, but the link is cut. No use of a key may fail or be slow.
- Convergence: the link is healed. The regions must agree about every key, and decrypt every ciphertext.
"""

import random
import time
import traceback
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from keycluster.cluster.marks import all_marks, forget_hits
from keycluster.cluster.types import SECOND
from keycluster.simulations.checkers.history import History, OutcomeKind
from keycluster.simulations.linked.faults import SUPPORTED, LinkedNemesis, draw_faults
from keycluster.simulations.linked.pair import SITES, RegionPair
from keycluster.simulations.linked.watch import KeyWatch
from keycluster.simulations.linked.workload import CONVERGENCE, KEYS_IN_USE, USES, LinkedWorkload
from keycluster.simulations.region.calm import SOON_NS
from keycluster.simulations.region.environment.deterministic import run_deterministically
from keycluster.simulations.region.finish import LIVENESS, quiesce
from keycluster.simulations.region.region import TOO_LATE, RegionShape, SimRegion, open_regions
from keycluster.simulations.region.rotation import keep_rotating
from keycluster.simulations.region.run import RETENTIONS, WAL_PAGES
from keycluster.simulations.region.template import Template, template_of
from keycluster.simulations.runs import Failure, RunSpec, SeedReport, Simulator
from keycluster.simulations.trace import Trace
from keycluster.simulations.workload.step_context import Record

__all__ = ["SUPPORTED", "run"]

INDEPENDENCE: Final = "independence"
VOTERS: Final = 3
CLIENTS: Final = 6
STEPS_PER_S: Final = 12.0
PROCESSES: Final = (1, 1, 1, 2)
"""The possible numbers of processes per node."""
DAYS_LATER: Final = ((), (8,), (8, 8), (8, 8, 8), (95,), (8, 95))
"""Sequences of clock jumps during the faults, in days. They end keys' waiting periods and rotation periods."""
BEGIN_S_MAX: Final = 30.0
CALM_S: Final = 1.0
CUT_S: Final = 2.0
CONVERGE_S_MAX: Final = 60.0


def run(spec: RunSpec, *, trace: Trace | None = None) -> SeedReport:
    """Executes a run. It never raises: findings and the simulator's own errors both go into the report's failures."""
    trace = trace if trace is not None else Trace()
    report = SeedReport(spec)
    began = time.perf_counter()
    try:
        drawn = report.drawn = _draw(spec)
        templates = [template_of(RegionShape(voters=drawn.nodes or VOTERS, site=site)) for site in SITES]
        forget_hits()
        run_deterministically(partial(_simulate, drawn, templates, trace, report), seed=spec.seed)
    except Exception as error:  # noqa: BLE001  # A crash of the simulator must not pass as a clean run.
        report.failures.append(Failure("simulator", "".join(traceback.format_exception(error))))
    report.marks.update(
        {mark.name: mark.count for mark in all_marks() if mark.count and Simulator.LINKED in mark.within}
    )
    report.trace_sha256 = trace.sha256()
    report.wall_s = time.perf_counter() - began
    return report


def _draw(spec: RunSpec) -> RunSpec:
    kinds = SUPPORTED if spec.kinds is None else spec.kinds
    return replace(
        spec,
        nodes=spec.nodes or VOTERS,
        clients=spec.clients or CLIENTS,
        operations_per_s=spec.operations_per_s or STEPS_PER_S,
        faults=draw_faults(spec.seed, time_ns=spec.time_ns, kinds=kinds) if spec.faults is None else spec.faults,
    )


async def _simulate(spec: RunSpec, templates: list[Template], trace: Trace, report: SeedReport) -> None:
    history = History()
    async with open_regions(f"{spec.seed}", SITES, trace=trace) as regions:
        pair, found = RegionPair(regions), regions[0].checks.found
        try:
            with trio.move_on_after(BEGIN_S_MAX) as beginning:
                await _start(pair, templates, random.Random(f"shape/{spec.seed}"))
            if beginning.cancelled_caught:
                found(LIVENESS, "the regions didn't come up and link")
                return
            async with pair.open_clients(f"{spec.seed}") as clients:
                record = Record(history, lambda: pair.wire.now_ns, trace)
                work = LinkedWorkload(clients, record, found, rng=random.Random(f"workload/{spec.seed}"))
                await _Phases(spec, pair, work, history, trace).run(report)
        finally:
            report.simulated_ns, report.events = pair.wire.now_ns, pair.wire.fired
            report.operations.update(history.counts())
            failures = [failure for region in regions for failure in region.checks.failures]
            report.failures += sorted(failures, key=lambda failure: failure.at_ns or 0)


async def _start(pair: RegionPair, templates: list[Template], rng: random.Random) -> None:
    for region, template in zip(pair.regions, templates, strict=True):
        region.retention, region.wal_pages_large = rng.choice(RETENTIONS), rng.choice(WAL_PAGES)
        region.processes = rng.choice(PROCESSES)
        region.objects.objects.update(template.objects)
        region.put_up(template.shape, template.files, template.client_ca, template.access_keys)
    for region, template in zip(pair.regions, templates, strict=True):
        await region.all_serve(template.shape)
    await pair.link()


class _Phases:
    """The phases of a run after the regions are linked."""

    def __init__(self, spec: RunSpec, pair: RegionPair, work: LinkedWorkload, history: History, trace: Trace) -> None:
        self._spec = spec
        self._pair = pair
        self._work = work
        self._history = history
        self._found = pair.regions[0].checks.found
        watch = KeyWatch(pair.regions, self._found, exempt=work.forced)
        self._nemesis = LinkedNemesis(pair, watch, forced=work.forced, trace=trace)
        self._run_clients = partial(
            work.run, clients=spec.clients or CLIENTS, steps_per_s=spec.operations_per_s or STEPS_PER_S
        )

    async def run(self, report: SeedReport) -> None:
        await self._inject_faults()
        for nemesis in self._nemesis.nemeses:
            report.faults.update(nemesis.counts)
            await quiesce(nemesis, prove=partial(_can_write, nemesis.region))
        if any(failure.checker == LIVENESS for region in self._pair.regions for failure in region.checks.failures):
            return
        await self._demand_independence()
        await self._demand_convergence()
        for region in self._pair.regions:
            region.checks.look_at_logs()
            region.checks.look_on_disks()
            region.checks.look_at_servers()
            region.checks.look_at_rows(region.objects.objects)

    async def _inject_faults(self) -> None:
        spec = self._spec
        async with trio.open_nursery() as operators:
            operators.start_soon(self._let_time_pass)
            for region in self._pair.regions:
                operators.start_soon(keep_rotating, region, random.Random(f"rotation/{region.site.region}/{spec.seed}"))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(self._run_clients, seconds=spec.time_ns / SECOND))
                await self._nemesis.run(spec.faults or (), time_ns=spec.time_ns)
            operators.cancel_scope.cancel()

    async def _let_time_pass(self) -> None:
        jumps = random.Random(f"days/{self._spec.seed}").choice(DAYS_LATER)
        for days in jumps:
            await trio.sleep(self._spec.time_ns / SECOND / (len(jumps) + 1))
            await self._pair.let_days_pass(days)

    async def _demand_independence(self) -> None:
        """Cuts the link between two healthy regions, starts writes that need it, and times all uses of keys."""
        work, attack, number = self._work, self._nemesis.attack, -1  # No fault has this number.
        await trio.sleep(CALM_S)
        await work.reach_all_nodes()
        attack.cut(number, self._pair.all_links(), lambda: None)
        first = len(self._history.calls)
        for key_id, write in zip(work.keys[-KEYS_IN_USE:], (work.rotate, work.change_primary), strict=False):
            await write(key_id)
        await self._run_clients(seconds=CUT_S)
        for call in self._history.calls[first:]:
            is_answered = call.kind in (OutcomeKind.OK, OutcomeKind.REFUSED)
            if call.operation in USES and (not is_answered or (call.returned_ns or 0) - call.invoked_ns > SOON_NS):
                self._found(INDEPENDENCE, f"only the link is cut, and this call fails or takes long: {call.describe()}")
        attack.heal(number)

    async def _demand_convergence(self) -> None:
        await self._work.converge(seconds=CONVERGE_S_MAX)
        with trio.move_on_after(CONVERGE_S_MAX) as waiting:
            await self._pair.until_in_sync()
        if waiting.cancelled_caught:
            self._found(CONVERGENCE, "all is healed, and the link isn't active or still reports lag")
        await self._work.decrypt_all()


async def _can_write(region: SimRegion) -> bool:
    try:
        await region.operate("ConfirmTime")
    except TOO_LATE:
        return False
    return True
