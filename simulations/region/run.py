"""One run of the region simulator, with whole nodes and their clients, from a seed to a report. It has these phases:

- Faults and workload, for the time that the spec sets.
- Liveness: a random majority is healed and the rest stay down. The majority must serve again, and a write must succeed.
- Quiescence: the rest return, and unfinished joins and removals are completed. All members must serve.
- Checks of the clients' history and the contents of the disks.
- With an archive: the loss of all machines, and a restore. In a run with tenants, the restored region then serves them.

A run with live damage has other phases (`live_damage.py`).
"""

import random
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from keycluster.cluster.features import ACCOUNT_QUOTAS
from keycluster.cluster.marks import all_marks, forget_hits
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.state_machine.quotas import ALL_COUNTED
from keycluster.cluster.types import AccountId
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.consensus.raft_driver import DEFAULT_RETENTION, LogRetention
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations import moments
from keycluster.simulations.checkers.check import check_all
from keycluster.simulations.checkers.history import History, OutcomeKind
from keycluster.simulations.faults import DiskEffect, Fault, FaultKind, draw_schedule
from keycluster.simulations.region import wrong_clocks
from keycluster.simulations.region.archive import ArchiveScenario, draw_archive
from keycluster.simulations.region.calm import demand_success
from keycluster.simulations.region.certificates import CertificateScenario, has_certificates
from keycluster.simulations.region.checks.at_rest import demand_rest
from keycluster.simulations.region.checks.digests import demand_digests
from keycluster.simulations.region.checks.key_stores import look_at_copies
from keycluster.simulations.region.checks.unanswered import UnansweredWrites
from keycluster.simulations.region.environment.deterministic import run_deterministically
from keycluster.simulations.region.environment.objects import ARCHIVE
from keycluster.simulations.region.faults.amid_change import draw_survivors
from keycluster.simulations.region.faults.client_faults import CLIENT_STRIKES
from keycluster.simulations.region.faults.clock_jump_faults import LEAP_STRIKES
from keycluster.simulations.region.faults.former_process import FORMER_PROCESS_STRIKES
from keycluster.simulations.region.faults.lag_faults import LAG_STRIKES
from keycluster.simulations.region.faults.loss_faults import LOSS_STRIKES
from keycluster.simulations.region.faults.lost_rows import LOST_ROW_STRIKES
from keycluster.simulations.region.faults.member_faults import MEMBER_STRIKES
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.region.faults.network_faults import NETWORK_STRIKES
from keycluster.simulations.region.faults.node_faults import NODE_STRIKES
from keycluster.simulations.region.faults.server_faults import trouble_servers
from keycluster.simulations.region.finish import LIVENESS, demand_liveness, quiesce
from keycluster.simulations.region.hsms.cluster import TenantCluster
from keycluster.simulations.region.hsms.faults import have_troubles
from keycluster.simulations.region.hsms.key_store import demand_keys_in_hsms, make_tenant
from keycluster.simulations.region.live_damage import DamageScenario, draw_damage
from keycluster.simulations.region.majority_lost import demand_recovery
from keycluster.simulations.region.materials import MaterialScenario, has_materials
from keycluster.simulations.region.node import NodeState
from keycluster.simulations.region.region import FIRST_SITE, RegionShape, SimRegion, az_name, open_regions
from keycluster.simulations.region.releases import older_release
from keycluster.simulations.region.restored import RESTORED_SITE, deliver_trail, restore
from keycluster.simulations.region.rotation import demand_rotated, keep_rotating
from keycluster.simulations.region.scarcity import demand_ways_out
from keycluster.simulations.region.template import Template, template_of
from keycluster.simulations.region.tenants import TenantScenario, has_tenants
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.runs import Failure, RunSpec, SeedReport
from keycluster.simulations.trace import EventKind, Trace
from keycluster.simulations.workload.plan import Plan, draw_plan
from keycluster.simulations.workload.step_context import StepContext

STRIKES: Final[dict[FaultKind, Strike]] = {
    **NETWORK_STRIKES,
    **NODE_STRIKES,
    **FORMER_PROCESS_STRIKES,
    **CLIENT_STRIKES,
    **MEMBER_STRIKES,
    **LOSS_STRIKES,
    **LOST_ROW_STRIKES,
    **LAG_STRIKES,
    **LEAP_STRIKES,
}
SUPPORTED: Final[tuple[FaultKind, ...]] = tuple(
    kind for kind in FaultKind if kind in STRIKES or kind is FaultKind.LIVE_DAMAGE
)

GAP_SCALE: Final = 1.5  # Fewer faults per second than in the core simulator, since nodes do more between them.
BEGIN_S_MAX: Final = 20.0
COUNTS_S_MAX: Final = 6.0  # The leader starts counting keys five seconds after it starts.
REGION: Final = "region"
LAST_LOOK: Final = "last-look"
VOTERS: Final = (3, 3, 3, 5, 5)
LEARNERS: Final = (0, 0, 1, 2)
AZS: Final = (3, 3, 3, 2, 1)


RETENTIONS: Final = (DEFAULT_RETENTION, LogRetention(kept=8, kept_longest=64, slack=8), LogRetention(64, 256, 16))
"""Log retention settings. With early compaction, lagging members need snapshots."""
WAL_PAGES: Final = (30, 100, 300)
"""WAL sizes at which checkpoints begin. Small values give a short run many checkpoints, and leave little to scan at
startup."""
AMID_CHANGE_CHANCE: Final = 0.5
"""Chance that liveness is checked before pending membership changes complete, instead of after quiescence."""
PROOF_S: Final = 15.0
BLOBS_MAX: Final = 200  # The most ciphertexts that are decrypted again at the end of a run.
TIME_CONFIRMED_CHANCE: Final = 0.7
"""Chance that an operator confirms the region's time at the start of a run. A prebuilt region sees a clock jump when it
starts, and destroys nothing until the time is confirmed."""
RIGHTS_CHANCE: Final = 0.3
"""Chance that clients create users, roles, policies and grants."""
SERVICES_CHANCE: Final = 0.5
"""Chance that clients also grant access to services, in a run in which they create users and roles."""
KEY_KINDS_CHANCE: Final = 0.3
"""Chance that clients have key pairs, HMAC keys and imported material."""
HSMS_CHANCE: Final = 0.3
HSMS: Final = (2, 2, 3)
"""The possible numbers of a tenant's HSM nodes, each in its own AZ."""
PROCESSES: Final = (1, 1, 1, 1, 2, 3)
"""The possible numbers of processes per node."""
DAYS_LATER: Final = ((), (), (8,), (8,), (15, 31), (95, 95, 95), (370, 95, 370))
"""Sequences of clock jumps, in days, one of which is applied before the final reads. A jump may end keys' waiting
periods, or one or more rotation periods."""


@dataclass(frozen=True, slots=True)
class _RunPlan:
    """The parameters that the seed determines before the run begins."""

    shape: RegionShape
    retention: LogRetention
    wal_pages_large: int
    faults: tuple[Fault, ...]
    plan: Plan
    hsm_azs: tuple[str, ...]
    """The AZs of the first account's HSM nodes. Empty if it has no custom key store."""
    processes: int
    archive: ArchiveConfig | None


def run(spec: RunSpec, *, trace: Trace | None = None) -> SeedReport:
    """Executes a run. It never raises: findings and the simulator's own errors both go into the report's failures."""
    trace = trace if trace is not None else Trace()
    report = SeedReport(spec)
    began = time.perf_counter()
    try:
        drawn = _draw(spec)
        report.drawn = replace(
            spec,
            nodes=drawn.shape.voters,
            clients=drawn.plan.clients,
            operations_per_s=drawn.plan.rate_per_s,
            faults=drawn.faults,
        )
        release = older_release(spec.before) if _is_upgraded(drawn.faults) else THIS_RELEASE
        template = template_of(drawn.shape, release)
        forget_hits()
        this = _Run(spec, drawn, template, trace=trace, report=report)
        run_deterministically(this.run, seed=spec.seed)
        this.judge()
    except Exception as error:  # noqa: BLE001  # A crash of the simulator must not pass as a clean run.
        report.failures.append(Failure("simulator", "".join(traceback.format_exception(error))))
    report.marks.update({mark.name: mark.count for mark in all_marks() if mark.count and REGION in mark.within})
    report.trace_sha256 = trace.sha256()
    report.wall_s = time.perf_counter() - began
    return report


def _draw(spec: RunSpec) -> _RunPlan:
    rng = random.Random(f"shape/{spec.seed}")
    if (damage := draw_damage(spec)) is not None:
        return _RunPlan(
            shape=RegionShape(voters=3),
            retention=rng.choice(RETENTIONS),
            wal_pages_large=rng.choice(WAL_PAGES),
            faults=(damage,),
            plan=draw_plan(spec.seed),
            archive=ArchiveConfig(ARCHIVE),
            hsm_azs=(),
            processes=rng.choice(PROCESSES),
        )
    voters, learners, azs = rng.choice(VOTERS), rng.choice(LEARNERS), rng.choice(AZS)
    shape = RegionShape(voters=spec.nodes or voters, learners=learners, azs=azs)
    faults = spec.faults
    if faults is None:
        kinds = [kind for kind in (SUPPORTED if spec.kinds is None else spec.kinds) if kind in STRIKES]
        nodes = shape.voters + shape.learners
        faults = draw_schedule(spec.seed, time_ns=spec.time_ns, kinds=kinds, nodes=nodes, gap_scale=GAP_SCALE)
    hsm_azs = _draw_hsm_azs(spec.seed)
    has_rights = random.Random(f"right/{spec.seed}").random() < RIGHTS_CHANCE
    has_key_kinds = random.Random(f"kinds/{spec.seed}").random() < KEY_KINDS_CHANCE
    archive = draw_archive(spec.seed)
    plan = draw_plan(
        spec.seed,
        clients=spec.clients,
        rate_per_s=spec.operations_per_s,
        has_key_store=bool(hsm_azs),
        has_rights=has_rights,
        has_services=has_rights and random.Random(f"service/{spec.seed}").random() < SERVICES_CHANCE,
        has_key_kinds=has_key_kinds,
    )
    return _RunPlan(
        shape=shape,
        retention=rng.choice(RETENTIONS),
        wal_pages_large=rng.choice(WAL_PAGES),
        faults=faults,
        plan=plan if archive is None else replace(plan, weights=plan.weights | {"rotate_on_demand": 0.0}),
        archive=archive,
        hsm_azs=hsm_azs,
        processes=random.Random(f"processes/{spec.seed}").choice(PROCESSES),
    )


def _draw_hsm_azs(seed: int) -> tuple[str, ...]:
    rng = random.Random(f"hsms/{seed}")
    if rng.random() >= HSMS_CHANCE:
        return ()
    return tuple(az_name(number) for number in range(rng.choice(HSMS)))


def _is_upgraded(faults: Sequence[Fault]) -> bool:
    return any(fault.kind is FaultKind.UPGRADE for fault in faults)


def _is_dead(region: SimRegion) -> bool:
    """Whether a liveness check has failed. Further checks would only time out, which takes minutes."""
    return any(failure.checker == LIVENESS for failure in region.checks.failures)


def _disk_effects(region: SimRegion) -> Counter[str]:
    """Returns the lost, torn and failed writes of all disks in the region."""
    counts = [node.disk.counts for node in region.nodes.values()]
    return +Counter(
        {
            DiskEffect.LOST.value: sum(each.writes_lost for each in counts),
            DiskEffect.TORN.value: sum(each.writes_torn for each in counts),
            DiskEffect.REFUSED.value: sum(each.refused for each in counts),
        }
    )


async def _within(scope: trio.CancelScope, work: Callable[[], Awaitable[None]]) -> None:
    with scope:
        await work()


async def _set_quota(region: SimRegion, account: AccountId, *, keys_max: int) -> None:
    """Sets an account's key quota once the region has counted its existing keys. Sets none if counting doesn't finish
    in time, since the account could then exceed the quota."""

    def counts() -> bool:
        view = region.view()
        record = None if view is None else load_region(view)
        return record is not None and record.version >= ACCOUNT_QUOTAS.since and record.counted == ALL_COUNTED

    with trio.move_on_after(COUNTS_S_MAX):
        await region.until(counts)
    if counts():
        await region.operate("SetAccountQuota", account=account, keys_max=keys_max)


class _Run:
    """One run. `run` executes inside `run_deterministically`, and `judge` checks the history afterwards."""

    def __init__(self, spec: RunSpec, drawn: _RunPlan, template: Template, *, trace: Trace, report: SeedReport) -> None:
        self._spec = spec
        self._drawn = drawn
        self._template = template
        self._trace = trace
        self._report = report
        self._history = History()
        self._unanswered = UnansweredWrites(self._history)
        self._archive: ArchiveScenario | None = None
        self._tenants: TenantScenario | None = None
        self._materials: MaterialScenario | None = None
        self._restored: SimRegion | None = None
        """An empty region, in which the lost one is restored."""

    async def run(self) -> None:
        report = self._report
        restores = self._drawn.archive is not None and has_tenants(self._spec.seed)
        sites = (FIRST_SITE, RESTORED_SITE) if restores else (FIRST_SITE,)
        async with open_regions(f"{self._spec.seed}", sites, trace=self._trace) as regions:
            region, self._restored = regions[0], regions[1] if restores else None
            try:
                work = await self._start(region)
                if (damage := draw_damage(self._spec)) is not None and self._archive is not None:
                    await self._run_with_damage(region, work, self._archive, damage)
                else:
                    await self._run_with_schedule(region, work)
            finally:
                report.simulated_ns = region.wire.now_ns
                report.effects.update(_disk_effects(region))
        for one in regions:
            report.failures += one.checks.failures
        report.events = region.wire.fired

    async def _start(self, region: SimRegion) -> SimWorkload:
        drawn, template, spec = self._drawn, self._template, self._spec
        region.checks.on_applied, region.checks.on_settled = self._unanswered.moved, self._unanswered.settled
        region.retention, region.wal_pages_large = drawn.retention, drawn.wal_pages_large
        region.release, region.processes, region.archive = template.release, drawn.processes, drawn.archive
        region.objects.objects.update(template.objects)
        region.put_up(template.shape, template.files, template.client_ca, template.access_keys)
        with trio.move_on_after(BEGIN_S_MAX) as beginning:
            await region.all_serve(template.shape)
        if beginning.cancelled_caught:
            region.checks.found(LIVENESS, "the region didn't come up at all")
        elif random.Random(f"time/{spec.seed}").random() < TIME_CONFIRMED_CHANCE:
            await region.operate("ConfirmTime")
        if drawn.plan.quota is not None:
            await _set_quota(region, list(region.access_keys)[drawn.plan.accounts - 1], keys_max=drawn.plan.quota)
        work = SimWorkload(region, drawn.plan, seed=f"{spec.seed}", history=self._history, trace=self._trace)
        await self._begin_archive(region, work)
        return work

    async def _run_with_damage(
        self, region: SimRegion, work: SimWorkload, archive: ArchiveScenario, fault: Fault
    ) -> None:
        async def play(step: StepContext) -> None:
            await DamageScenario(region, archive, step.caller, fault.rng()).run()
            self._report.faults[fault.kind.value] += 1

        await work.by_visitor(play)
        if not self._report.faults:  # A client ends silently if it can't reach the region.
            region.checks.found(LIVENESS, "the client couldn't finish its calls")
        if not region.checks.failures:
            await archive.demand_restore()

    async def _run_with_schedule(self, region: SimRegion, work: SimWorkload) -> None:
        drawn, spec = self._drawn, self._spec
        nemesis = Nemesis(region, strikes=STRIKES, trace=self._trace)
        nemesis.clients, nemesis.programs = work.names, work.clients
        nemesis.one_off = work.one_off
        tenant = await make_tenant(region, work, drawn.hsm_azs) if drawn.hsm_azs else None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.run)
            self._begin_scenarios(region, work, nursery)
            logins = CertificateScenario(region, work, f"{spec.seed}") if has_certificates(spec.seed) else None
            if logins is not None:
                nursery.start_soon(logins.run)
            outages = trio.CancelScope()
            if drawn.faults:
                nursery.start_soon(_within, outages, partial(self._trouble_others, region, tenant))
            try:
                await nemesis.run(drawn.faults, time_ns=spec.time_ns)
            finally:
                outages.cancel()
                self._report.faults.update(nemesis.counts)
            prove = partial(work.prove_alive, seconds=PROOF_S)
            rng = random.Random(f"finish/{spec.seed}")
            kept = None
            is_broken = any(node.state is NodeState.BROKEN for node in region.nodes.values())
            if region.members_move or is_broken or nemesis.doubtful is not None:
                kept = draw_survivors(nemesis, rng) if rng.random() < AMID_CHANGE_CHANCE else None
                if kept is None:
                    await quiesce(nemesis, prove=prove)
            await demand_liveness(nemesis, rng, prove=prove, kept=kept)
            if not _is_dead(region):
                await quiesce(nemesis, prove=prove)
            self._stop_scenarios()
            if logins is not None:
                logins.stop()
            await work.stop()
        if not _is_dead(region):
            await self._make_last_demands(region, work, tenant, rng)
        self._look_inside(region)
        if self._archive is not None and not _is_dead(region):
            await self._lose_and_restore(region, self._archive)
        self._report.failures += work.failures

    def _begin_scenarios(self, region: SimRegion, work: SimWorkload, nursery: trio.Nursery) -> None:
        seed = self._spec.seed
        if has_tenants(seed):
            self._tenants = TenantScenario(region, work, f"{seed}")
            nursery.start_soon(self._tenants.run)
        if has_materials(seed) or self._restored is not None:
            self._materials = MaterialScenario(region, work, f"{seed}")
            nursery.start_soon(self._materials.run)

    def _stop_scenarios(self) -> None:
        if self._tenants is not None:
            self._tenants.stop()
            self._tenants = self._tenants if self._tenants.is_ready else None
        if self._materials is not None:
            self._materials.stop()

    async def _lose_and_restore(self, region: SimRegion, archive: ArchiveScenario) -> None:
        tenants, materials, restored = self._tenants, self._materials, self._restored
        if tenants is None or materials is None or restored is None:
            await archive.demand_restore()
            return
        await materials.before_point()
        point = await tenants.before_loss()
        await materials.after_point()
        await deliver_trail(region)
        await archive.demand_restore()
        if not region.checks.failures:
            await restore(restored, region, archive, point)
            seed = f"{self._spec.seed}/restored"
            work = SimWorkload(restored, self._drawn.plan, seed=seed, history=History(), trace=self._trace)
            await tenants.demand_replay(restored, work)
            await materials.demand_replay(work)
            moments.RESTORE_REPLAYED.hit()

    async def _begin_archive(self, region: SimRegion, work: SimWorkload) -> None:
        if self._drawn.archive is not None:
            self._archive = ArchiveScenario(region, work, f"{self._spec.seed}")
            await self._archive.begin()

    async def _make_last_demands(
        self, region: SimRegion, work: SimWorkload, tenant: TenantCluster | None, rng: random.Random
    ) -> None:
        """Runs the checks that need a fully recovered region."""
        seed = self._spec.seed
        if self._archive is not None:
            await self._archive.demand_recovered()
        if self._materials is not None:
            await self._materials.settle()
        if tenant is not None:
            await demand_keys_in_hsms(tenant, work)
        await demand_success(region, work, self._history)
        await demand_ways_out(region, work, random.Random(f"scarcity/{seed}"))
        await self._let_time_pass(region, work, rng)
        if not _is_dead(region) and await demand_recovery(region, work, random.Random(f"recovery/{seed}")):
            await self._look_last(region, work)
        if self._tenants is not None and not _is_dead(region):
            await self._tenants.demand_access()
        if self._materials is not None and not _is_dead(region):
            await self._materials.demand_access()
        clocks = random.Random(f"clocks/{seed}")
        if not _is_dead(region) and clocks.random() < wrong_clocks.CHANCE:
            await wrong_clocks.demand_true_time(region, work, clocks)

    async def _trouble_others(self, region: SimRegion, tenant: TenantCluster | None) -> None:
        """Injects faults into the object store, request servers and HSM nodes, and requests rotations."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(region.objects.have_outages)
            nursery.start_soon(keep_rotating, region, random.Random(f"rotation/{self._spec.seed}"))
            if self._archive is not None:
                nursery.start_soon(self._archive.cause_trouble)
            if region.processes > 1:
                nursery.start_soon(trouble_servers, region, random.Random(f"servers/{self._spec.seed}"))
            if tenant is not None:
                nursery.start_soon(have_troubles, tenant, random.Random(f"hsm-troubles/{self._spec.seed}"))

    def _look_inside(self, region: SimRegion) -> None:
        region.checks.look_at_logs()
        region.checks.look_on_disks()
        region.checks.look_at_servers()
        region.checks.look_at_rows(region.objects.objects)
        kept = ((hsm.config.az, hsm.kept) for hsm in region.hsms.values())
        look_at_copies(self._history, kept, region.checks.found)

    async def _let_time_pass(self, region: SimRegion, work: SimWorkload, rng: random.Random) -> None:
        """Advances time until scheduled work is done, uses all keys once more, and checks for leaks and missing
        digests."""
        if self._tenants is not None:
            await self._tenants.before_time_passes()
        for days in (jumps := rng.choice(DAYS_LATER)):
            try:
                await work.let_time_pass(days=days)
            except trio.TooSlowError:
                region.checks.found(LIVENESS, f"what is due {days} days later isn't done")
                break
        if self._tenants is not None and not _is_dead(region):
            await self._tenants.demand_closure(days=sum(jumps))
        await demand_rotated(region)
        await self._look_last(region, work)
        hsms = sum(hsm.is_up for hsm in region.hsms.values())
        await demand_rest(list(region.nodes.values()), region.checks.found, hsms=hsms)
        await demand_digests(
            region.objects.objects, region.checks.found, intact=region.checks.audit.intact(region.up())
        )

    async def _look_last(self, region: SimRegion, work: SimWorkload) -> None:
        asked = len(self._history.calls)
        await work.last_look(blobs_max=BLOBS_MAX)
        for call in self._history.calls[asked:]:
            if call.kind not in (OutcomeKind.OK, OutcomeKind.REFUSED):
                region.checks.found(LAST_LOOK, f"all is well, and this has no answer: {call.describe()}")

    def judge(self) -> None:
        """Runs the checkers on the clients' history."""
        self._report.operations.update(self._history.counts())
        self._unanswered.resolve()
        for failure in check_all(self._history):
            self._trace.note(failure.at_ns or self._report.simulated_ns, "checks", EventKind.OFFENCE, failure.checker)
            self._report.failures.append(failure)
