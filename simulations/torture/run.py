"""One torture run on real processes, from a spec to a report. It has these phases:

setup                  `dev` creates the region, or starts the existing one
faults and workload    for the time that the spec sets, on real clocks
liveness, quiescence   as in the simulators
checks                 the clients' history, the nodes' exits, and the contents of their files
"""

import random
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from keycluster.client.key_client import KeyClient
from keycluster.cluster.environment import Bucket
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import SECOND
from keycluster.node.kms.config import load_config
from keycluster.simulations.checkers.check import check_all
from keycluster.simulations.checkers.history import History
from keycluster.simulations.checkers.secrets import HALF_BYTES, SecretSearch
from keycluster.simulations.faults import Fault, FaultKind, draw_schedule
from keycluster.simulations.runs import Failure, RunSpec, SeedReport
from keycluster.simulations.torture.audit_check import CHECKER as AUDIT
from keycluster.simulations.torture.audit_check import ReceivedResponses, shown_keys
from keycluster.simulations.torture.clients import OPENING_SECONDS, TortureClient
from keycluster.simulations.torture.directory import locked
from keycluster.simulations.torture.finish import demand_liveness, quiesce
from keycluster.simulations.torture.load import put_load
from keycluster.simulations.torture.nemesis import STRIKES, Nemesis
from keycluster.simulations.torture.records import read_journals, read_records
from keycluster.simulations.torture.region import TortureRegion, make_region
from keycluster.simulations.torture.status_poller import StatusPoller
from keycluster.simulations.torture.store import LinkedStore
from keycluster.simulations.trace import EventKind, Trace
from keycluster.simulations.workload.api_client import CHANGES
from keycluster.simulations.workload.plan import draw_plan
from keycluster.simulations.workload.step_context import Caller, Record
from keycluster.simulations.workload.workload import Workload
from keycluster.trail.reading.files import DamagedFile

SUPPORTED: Final[tuple[FaultKind, ...]] = tuple(kind for kind in FaultKind if kind in STRIKES)

GAP_SCALE: Final = 4.0  # A killed process takes a second or two to come back.
EPOCH_NS: Final = 20 * SECOND  # A new mix of faults is drawn for each period of this length.
REDRAWS_MAX: Final = 200  # Needed if a run of a few seconds has only a rare kind of fault.
BEGIN_S_MAX: Final = 60.0
PROOF_S: Final = 20.0
BLOBS_MAX: Final = 200  # The most ciphertexts that are decrypted again at the end of a run.
EMPTY: Final = "empty-run"  # A finding about the run itself, not about the region.
USES: Final = frozenset(name for name, operation in OPERATIONS.items() if operation.plane is Plane.DATA) - {
    "GenerateRandom"
}
STEPS_MAX: Final = 1_000_000  # The linearizability search's limit per key: a few seconds, short next to a run.
WORKLOAD_ALIASES: Final = "alias/sim-"
HISTORY: Final = "history.jsonl"
VISITOR: Final = "visitor"
CLIENTS_DEFAULT: Final = 6
RATE_DEFAULT: Final = 40.0

Progress = Callable[[str, float, int, int], None]
"""Called twice a second with the current phase, the seconds since the run began, and the numbers of faults and calls so
far. Also called once when checking begins."""


@dataclass(slots=True)
class Torture:
    """The results of a run."""

    report: SeedReport
    history: History = field(default_factory=History)
    trace: Trace = field(default_factory=lambda: Trace(keep=True))
    known_keys: Collection[str] = ()
    """The keys that existed before the run."""
    load: int = 0
    """The number of clients that encrypt as fast as they can (`load.py`)."""
    on_record: int = 0
    """The number of responses that were checked against the audit trail."""


def run_in(folder: Path, torture: Torture, *, progress: Progress | None = None) -> None:
    """Runs torture in a new or existing `dev` directory, and writes the history there. Blocks.

    Findings go into the report, even if the run is interrupted. If this raises `RegionUnfit`, an existing region was
    left untouched.
    """
    began = time.perf_counter()
    content = make_region(folder, nodes=torture.report.spec.nodes)
    try:
        with locked(folder):  # Keeps `dev` from starting the region meanwhile.
            _run_in(folder, content, torture, progress)
    finally:
        torture.report.wall_s = time.perf_counter() - began


def _run_in(folder: Path, content: dict[str, Any], torture: Torture, progress: Progress | None) -> None:
    report = torture.report
    try:
        trio.run(_Run(folder, content, torture, progress).run)
    except Exception as error:  # noqa: BLE001  # A bug in the harness. Keep the results so far.
        report.failures.append(Failure("torture", "".join(traceback.format_exception(error))))
    except BaseExceptionGroup as group:  # A nursery wraps Ctrl-C.
        if group.split(KeyboardInterrupt)[1] is None:
            raise KeyboardInterrupt from None
        raise
    finally:
        with (folder / HISTORY).open("w") as file:  # Write the history first, since checking it may take minutes.
            file.writelines(f"{line}\n" for line in torture.history.to_json_lines())
        if progress is not None:
            progress("judging", report.simulated_ns / SECOND, report.faults.total(), len(torture.history.calls))
        report.failures += judge(torture.history, known_keys=torture.known_keys)
        _note_offences(torture)
        report.operations.update(f"{call.operation} {call.kind.value}" for call in torture.history.calls)
        report.trace_sha256 = torture.trace.sha256()


def draw_faults(spec: RunSpec) -> tuple[Fault, ...]:
    """Draws the whole schedule. One seed of `draw_schedule` omits half of the kinds, so a long run combines many seeds.

    In a short run all faults may fall after its end, in which case the schedule is drawn again.
    """
    drawn = (_draw_faults(spec, salt) for salt in ("", *(f"/{number}" for number in range(REDRAWS_MAX))))
    return next(filter(None, drawn), ())


def _draw_faults(spec: RunSpec, salt: str) -> tuple[Fault, ...]:
    kinds = SUPPORTED if spec.kinds is None else spec.kinds
    faults: list[Fault] = []
    for begins in range(0, spec.time_ns, EPOCH_NS):
        rng = random.Random(f"torture/{spec.seed}/{begins}{salt}")
        time_ns = min(EPOCH_NS, spec.time_ns - begins)
        drawn = draw_schedule(rng.getrandbits(48), time_ns=time_ns, kinds=kinds, gap_scale=GAP_SCALE)
        faults += [replace(fault, number=len(faults) + fault.number, at_ns=begins + fault.at_ns) for fault in drawn]
    return tuple(faults)


def judge(history: History, *, known_keys: Collection[str] = ()) -> list[Failure]:
    """Runs the checkers on the history. An exception in a checker is reported as a finding, so that the history isn't
    lost."""
    try:
        return check_all(history, known_keys=known_keys, steps_max=STEPS_MAX)
    except Exception as error:  # noqa: BLE001
        return [Failure("checkers", "".join(traceback.format_exception(error)))]


def demand_something_shown(history: History, faults: Counter[str], *, is_asked_for_faults: bool) -> Iterable[Failure]:
    """Fails a run that tested nothing, because no operation succeeded or no fault had an effect."""
    succeeded = {call.operation for call in history.calls if call.is_ok}
    if not succeeded & CHANGES:
        yield Failure(EMPTY, "no change succeeded in the whole run")
    if not succeeded & USES:
        yield Failure(EMPTY, "no use of a key succeeded in the whole run")
    if is_asked_for_faults and not faults:
        yield Failure(EMPTY, "no fault had an effect: the run takes more time, or other kinds")


def _note_offences(torture: Torture) -> None:
    for failure in torture.report.failures:
        at_ns = torture.report.simulated_ns if failure.at_ns is None else failure.at_ns
        torture.trace.note(at_ns, "checks", EventKind.OFFENCE, failure.checker, failure.message)


class _Run:
    def __init__(self, folder: Path, content: dict[str, Any], torture: Torture, progress: Progress | None) -> None:
        self._folder = folder
        self._content = content
        self._torture = torture
        self._report = torture.report
        self._history = torture.history
        self._progress = progress
        self._doing = "starting"
        self._answers = ReceivedResponses()

    async def run(self) -> None:
        spec, report = self._report.spec, self._report
        region = TortureRegion(self._folder, self._content, seed=spec.seed, trace=self._torture.trace)
        drawn = draw_plan(
            spec.seed,
            clients=CLIENTS_DEFAULT if spec.clients is None else spec.clients,
            rate_per_s=RATE_DEFAULT if spec.operations_per_s is None else spec.operations_per_s,
        )
        faults = draw_faults(spec) if spec.faults is None else spec.faults
        report.drawn = replace(
            spec, nodes=len(region.nodes), clients=drawn.clients, operations_per_s=drawn.rate_per_s, faults=faults
        )
        # Request ids come from this seed. If it were reused, the region would replay an earlier run's responses.
        workload = Workload(
            drawn,
            Record(self._history, lambda: region.now_ns, self._torture.trace),
            seed=f"torture/{spec.seed}/{time.time_ns()}",
        )
        try:
            async with region.open() as nursery:
                await self._run_in(region, workload, faults, nursery)
        finally:
            report.simulated_ns = region.now_ns
            report.failures += region.failures + workload.shared.failures

    async def _run_in(
        self, region: TortureRegion, workload: Workload, faults: Sequence[Fault], nursery: trio.Nursery
    ) -> None:
        spec, plan = self._report.spec, workload.shared.plan
        watch = StatusPoller(region)
        nursery.start_soon(watch.run)
        await self._begin(region, watch)
        clients = [
            await self._client(region, f"c{number}", nursery, aws=number < plan.aws_clients)
            for number in range(plan.clients)
        ]
        loading = [
            await self._client(region, f"load{number}", nursery, aws=number % 2 == 1)
            for number in range(self._torture.load)
        ]
        visitor = await self._client(region, VISITOR, nursery, aws=False)
        nemesis = Nemesis(region, watch, clients=[client.name for client in (*clients, *loading)])
        nursery.start_soon(self._tell, region, nemesis)
        region.begin()
        async with trio.open_nursery() as working:
            for client in clients:
                working.start_soon(client.work, workload)
            for client in loading:
                working.start_soon(put_load, client, workload)
            self._doing = "faults"
            outages = trio.CancelScope()
            if faults and region.store is not None:
                working.start_soon(_within, outages, partial(self._have_outages, region, region.store))
            try:
                await nemesis.run(faults, time_ns=spec.time_ns)
            finally:  # Also after an interruption.
                outages.cancel()
                self._report.faults.update(nemesis.counts)
            self._doing = "liveness"
            prove = partial(_prove, visitor, workload)
            rng = random.Random(f"finish/{spec.seed}")
            await demand_liveness(region, watch, rng, clients=[*nemesis.clients, VISITOR], prove=prove)
            await quiesce(region, watch, prove=prove)
            workload.stop()
        self._doing = "last look"
        await visitor.live(partial(workload.last_look, nodes=sorted(region.nodes), blobs_max=BLOBS_MAX))
        await self._end(region)
        is_asked_for_faults = spec.faults != () and spec.kinds != ()
        self._report.failures += demand_something_shown(
            self._history, self._report.faults, is_asked_for_faults=is_asked_for_faults
        )

    async def _begin(self, region: TortureRegion, watch: StatusPoller) -> None:
        with trio.move_on_after(BEGIN_S_MAX) as beginning:
            await watch.until(lambda: all(watch.serves(name) for name in region.nodes))
        if beginning.cancelled_caught:
            region.found("liveness", f"the region didn't come up at all: {watch.describe()}")
            return
        async with region.operator(timeout=OPENING_SECONDS) as operator:
            self._torture.known_keys = await _tidy_up(operator)

    async def _client(self, region: TortureRegion, name: str, nursery: trio.Nursery, *, aws: bool) -> TortureClient:
        ports = await region.private_ports(name, nursery)
        return TortureClient(name, region, ports, self._answers, seed=f"{self._report.spec.seed}", aws=aws)

    async def _have_outages(self, region: TortureRegion, store: LinkedStore) -> None:
        rng = random.Random(f"store/{self._report.spec.seed}")
        await store.have_outages(rng, partial(region.note, "nemesis", "detail", "store"))

    async def _tell(self, region: TortureRegion, nemesis: Nemesis) -> None:
        while self._progress is not None:
            self._progress(self._doing, region.now_ns / SECOND, nemesis.counts.total(), len(self._history.calls))
            await trio.sleep(0.5)

    async def _end(self, region: TortureRegion) -> None:
        """Stops all nodes gracefully, then checks their files."""
        self._doing = "ending"
        for node in region.nodes.values():
            wrong = await node.stop()
            if wrong is not None:
                region.found("node-ended", f"told to stop, {node.name} {wrong}")
        search = SecretSearch(_secrets(region, self._history))
        for path in sorted((self._folder / region.name).rglob("*")):
            if path.is_file():
                search.look_in(str(path.relative_to(self._folder)), path.read_bytes())
        region.failures += [found.failure() for found in search.found]
        region.failures += self._look_at_trail(region)

    def _look_at_trail(self, region: TortureRegion) -> Iterable[Failure]:
        configs = [load_config(node.config) for node in region.nodes.values()]
        if any(isinstance(config.audit.objects, Bucket) for config in configs):
            return  # A node's credentials can't read from a bucket.
        shown = shown_keys(self._history).difference(self._torture.known_keys)
        self._torture.on_record = self._answers.count
        try:
            yield from self._answers.check(read_records(configs), read_journals(configs), shown_keys=shown)
        except DamagedFile as damage:
            yield Failure(AUDIT, str(damage))


async def _within(scope: trio.CancelScope, work: Callable[[], Awaitable[None]]) -> None:
    with scope:
        await work()


async def _prove(visitor: TortureClient, workload: Workload) -> bool:
    proved: list[bool] = []

    async def prove(caller: Caller) -> None:
        proved.append(await workload.prove_alive(caller, seconds=PROOF_S))

    await visitor.live(prove)
    return proved == [True]


async def _tidy_up(operator: KeyClient) -> list[str]:
    """Returns the existing keys, and deletes aliases left by an earlier run, since the history assumes that there are
    none."""
    keys = [entry.key_id async for page in operator.paginate(operator.list_keys, limit=1_000) for entry in page.keys]
    aliases = await operator.list_aliases(limit=100)
    for alias in aliases.aliases:
        if alias.alias_name.startswith(WORKLOAD_ALIASES):
            await operator.delete_alias(alias_name=alias.alias_name)
    return keys


def _secrets(region: TortureRegion, history: History) -> dict[str, bytes]:
    """Returns the secrets that clients know and that no node may store: data keys and the operator's secret access
    key."""
    found = {"the operator's secret access key": region.credentials.secret_access_key.encode()}
    for call in history.calls:
        if call.operation == "GenerateDataKey" and call.is_ok and len(call.value["Plaintext"]) >= HALF_BYTES:
            found[f"the data key of call #{call.number}"] = call.value["Plaintext"]
    return found
