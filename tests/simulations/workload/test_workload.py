"""The workload's clients record a complete, ordered and accurate history. No checker runs here."""

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from keycluster.client.errors import DeadlineExceeded, NodesUnreachable
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    DependencyTimeoutException,
    DisabledException,
    KeyUnavailableException,
    ThrottlingException,
)
from keycluster.cluster.wire.operations import Shape
from keycluster.node.kms.audit.spool import FAILED_TEXT
from keycluster.simulations.checkers.currency import check_currency
from keycluster.simulations.checkers.history import AUDIT_DISK, NEVER, History, OutcomeKind
from keycluster.simulations.checkers.partitions import RIGHTS_CHANGES
from keycluster.simulations.trace import EventKind, Trace
from keycluster.simulations.workload import access_steps, bursts, data_steps
from keycluster.simulations.workload.api_client import CHANGES, Answered, NativeApiClient, operation_of, request_ids
from keycluster.simulations.workload.plan import ALWAYS, STEPS, draw_plan
from keycluster.simulations.workload.step_context import Record
from keycluster.simulations.workload.workload import Workload
from tests.support.node.kms.region_in_process import region_in_process
from tests.support.simulations.workload.quick_region import ARN, NODES, QuickApiClient, QuickRegion, QuickWorld
from tests.support.simulations.workload.real_region import RealClients
from tests.support.waiting import until

ENCRYPT = wire.EncryptRequest(key_id="k0", plaintext=b"p")
EVERY_STEP = replace(
    draw_plan(1, clients=4, rate_per_s=150.0), weights=STEPS, aws_clients=2, keys_max=6, pin_chance=0.4, in_flight_max=8
)


# Recording a single call.


@pytest.mark.parametrize(
    ("error", "kind", "code"),
    [
        (DisabledException("d"), OutcomeKind.REFUSED, "DisabledException"),
        (KeyUnavailableException("l"), OutcomeKind.FAILED, "KeyUnavailableException"),
        (ThrottlingException("t"), OutcomeKind.FAILED, "ThrottlingException"),
        (ThrottlingException(f"{FAILED_TEXT} (Input/output error)"), OutcomeKind.FAILED, AUDIT_DISK),
        (NodesUnreachable("n"), OutcomeKind.FAILED, "NodesUnreachable"),
        (DependencyTimeoutException("s"), OutcomeKind.UNKNOWN, "DependencyTimeoutException"),
        (DeadlineExceeded("s"), OutcomeKind.UNKNOWN, "DeadlineExceeded"),
    ],
)
async def test_call_that_fails_is_written_down_as_what_is_known(error: Exception, kind: OutcomeKind, code: str) -> None:
    """The history claims no more than the caller was told."""
    world = QuickWorld()
    world.region.before = lambda request: error
    assert await world.workload.next_step(world.caller()).ask(ENCRYPT, at="n2") is None
    [call] = world.history.calls
    assert (call.kind, call.code, call.node, call.operation, call.key) == (kind, code, "n2", "Encrypt", "k0")


async def test_call_that_is_cut_off_has_no_answer() -> None:
    """A killed client's write may still be applied, so it stays open permanently."""
    world = QuickWorld()
    with trio.CancelScope() as scope:
        scope.cancel()
        await world.workload.next_step(world.caller()).ask(wire.CreateKeyRequest())
    [call] = world.history.calls
    assert (call.outcome, call.ended, call.kind) == (None, NEVER, OutcomeKind.UNKNOWN)
    assert call.request_id is not None
    assert world.workload.shared.pool.of("").creating == 0


async def test_answer_is_written_down_before_anybody_acts_on_it() -> None:
    """A created key is recorded with its id and a write with its request id, in both the history and the trace."""
    world = QuickWorld()
    world.workload.shared.record.trace = trace = Trace(keep=True)
    step = world.workload.next_step(world.caller())
    await step.ask(wire.CreateKeyRequest())
    await step.ask(ENCRYPT)
    created, encrypted = world.history.calls
    assert (created.key, created.is_ok, encrypted.request_id) == ("k0", True, None)
    assert encrypted.value["KeyId"] == f"{ARN}k0"
    assert created.began < created.ended < encrypted.began
    assert [record.what for record in trace.records()] == [EventKind.CALL, EventKind.RETURNS] * 2
    [known] = world.workload.shared.pool.of("").blobs
    assert (known.blob, known.key_id) == (encrypted.value["CiphertextBlob"], "k0")


# Steps of more than one call.


async def test_change_is_looked_at_from_every_node() -> None:
    """The reads start as soon as the write returns."""
    world = QuickWorld()
    step = world.workload.next_step(world.caller())
    await step.ask(wire.CreateKeyRequest())
    disabling = wire.DisableKeyRequest(key_id="k0")
    response = await step.ask(disabling)
    assert response is not None
    await bursts.look_everywhere(step, bursts.looks_after(step, disabling, response))
    assert sorted(call.node or "" for call in world.history.calls[2:]) == list(NODES)
    assert {call.code for call in world.history.calls[2:]} == {"DisabledException"}


def test_every_change_has_its_look() -> None:
    """A burst needs a read that observes its write. Key stores, materials, permissions and certificates have their
    own steps."""
    looked = {kind.__name__.removesuffix("Request") for kind in bursts.LOOKS}
    of_key_stores = {name for name in CHANGES if "CustomKeyStore" in name or "HsmCluster" in name}
    of_materials = {name for name in CHANGES if "Import" in name or "Material" in name}
    of_certificates = {name for name in CHANGES if name.startswith("rolesanywhere:")}
    assert looked == CHANGES - of_key_stores - of_materials - of_certificates - RIGHTS_CHANGES - {
        "CreateAccessKey",
        "DeactivateAccessKey",
        "StartOperatorSession",
        "EndSession",
        "ConfirmTime",
        "ReplicateKey",
        "UpdatePrimaryRegion",
    }


async def test_repeat_has_the_first_ones_id_and_request() -> None:
    """That holds whichever client retries it. A retry isn't itself a write to be retried."""
    world = QuickWorld()
    await world.workload.next_step(world.caller("c1")).ask(wire.CreateKeyRequest(description="once"))
    await bursts.repeat(world.workload.next_step(world.caller("c2")))
    first, again = world.history.calls
    assert (first.client, again.client) == ("c1", "c2")
    assert (first.request_id, first.arguments) == (again.request_id, again.arguments)
    assert len(world.workload.shared.pool.of("").changes) == 1


async def test_client_without_ids_repeats_nothing() -> None:
    """A second send is a separate request, and is recorded as one."""
    world = QuickWorld()
    await world.workload.next_step(world.caller("c1")).ask(wire.CreateKeyRequest(description="once"))
    caller = world.caller("c2")
    caller.client.sends_ids = False
    await bursts.repeat(world.workload.next_step(caller))
    assert [call.request_id is None for call in world.history.calls] == [False, True]


async def test_misuse_gives_a_made_changes_id_a_second_meaning() -> None:
    """Only acknowledged writes are misused, because another's id may be unused. The misuse is never retried."""
    world = QuickWorld(EVERY_STEP)
    step = world.workload.next_step(world.caller())
    await bursts.misuse_id(step)
    assert not world.history.calls
    await step.ask(wire.CreateKeyRequest(description="once"))
    while len(world.history.calls) == 1:
        await bursts.misuse_id(step)
    made, misused = world.history.calls
    assert made.request_id == misused.request_id
    assert (made.operation, made.arguments) != (misused.operation, misused.arguments)
    assert len(world.workload.shared.pool.of("").changes) == 1


async def test_twins_are_one_change_at_the_same_time() -> None:
    """Neither waits for the other's response."""
    world = QuickWorld(EVERY_STEP)
    step = world.workload.next_step(world.caller())
    await step.ask(wire.CreateKeyRequest())
    while len(world.history.calls) == 1:
        await bursts.twins(step)
    _, one, other = world.history.calls
    assert one.request_id == other.request_id
    assert other.began < one.ended


async def test_envelope_that_opens_as_something_else_is_a_failure() -> None:
    """The step itself detects it, because no single call is wrong."""
    world = QuickWorld()
    step = world.workload.next_step(world.caller())
    await step.ask(wire.CreateKeyRequest())
    await data_steps.envelope(step)
    assert not world.workload.shared.failures
    answer = world.region.answer

    def lie(request: Shape) -> Shape:
        response = answer(request)
        if isinstance(response, wire.DecryptResponse):
            return wire.DecryptResponse(
                key_id=response.key_id, plaintext=bytes(32), encryption_algorithm="SYMMETRIC_DEFAULT"
            )
        return response

    world.region.answer = lie  # type: ignore[method-assign]  # Affects only this instance.
    await data_steps.envelope(step)
    [failure] = world.workload.shared.failures
    assert failure.checker == "envelope"


async def live_of_an_access_key(world: QuickWorld) -> None:
    step = world.workload.next_step(world.caller())
    await step.ask(wire.CreateKeyRequest())
    await access_steps.access_key(step)


async def test_access_key_is_used_withdrawn_and_tried_again() -> None:
    """Its calls record which access key made them. Its secret isn't in the history."""
    world = QuickWorld()
    await live_of_an_access_key(world)
    own = [call for call in world.history.calls if call.access_key_id is not None]
    withdrawn = next(call for call in world.history.calls if call.operation == "DeactivateAccessKey")
    assert {call.node for call in own if call.ended < withdrawn.began} >= set(NODES)
    after = [call for call in own if call.began > withdrawn.ended]
    assert {call.node for call in after} >= set(NODES)
    assert {call.code for call in after} == {"UnrecognizedClientException"}
    assert "hush" not in "".join(world.history.to_json_lines())
    assert not world.workload.shared.failures


async def test_access_key_that_is_refused_at_once_is_a_failure() -> None:
    """It is rejected at login, which isn't a call that a checker could see."""
    world = QuickWorld()
    world.region.lets_nobody_in = True
    await live_of_an_access_key(world)
    [failure] = world.workload.shared.failures
    assert failure.checker == "currency"


async def test_withdrawn_access_key_that_may_log_in_is_tried_everywhere() -> None:
    """The nodes' responses to it are recorded for the checkers."""
    world = QuickWorld()
    world.region.lets_everybody_in = True
    await live_of_an_access_key(world)
    last = world.history.calls[-len(NODES) :]
    assert {call.node for call in last} == set(NODES)
    assert {(call.code, call.access_key_id is None) for call in last} == {("UnrecognizedClientException", False)}
    world.region.withdrawn.clear()  # Simulates a node that forgot the revocation, so that a success is a violation.
    [held] = {call.access_key_id for call in last}
    await world.workload.next_step(world.caller("c1", held or "")).ask(ENCRYPT)
    world.history.calls[-1].access_key_id = held
    assert [failure.checker for failure in check_currency(world.history)] == ["currency"]


# The whole workload.


async def run_for(seconds: float, world: QuickWorld, clients: int) -> None:
    async with trio.open_nursery() as nursery:
        for number in range(clients):
            nursery.start_soon(world.workload.run_client, world.caller(f"c{number}"))
        await trio.sleep(seconds)
        world.workload.stop()


async def test_clients_keep_to_their_rate(autojump_clock: trio.testing.MockClock) -> None:
    """That includes bursts: a client that did more at one time does less afterwards."""
    world = QuickWorld(draw_plan(3, clients=5, rate_per_s=20.0))
    await run_for(100.0, world, 5)
    assert 1_800 < len(world.history.calls) < 2_200


class StallingApiClient(QuickApiClient):
    """Doesn't respond until `opens` is set."""

    def __init__(self, region: QuickRegion) -> None:
        super().__init__(region, "AKIAOPERATOR")
        self.opens = trio.Event()

    async def ask(self, request: Shape, *, at: str | None, seconds: float, request_id: bytes | None = None) -> Answered:
        await self.opens.wait()
        return await super().ask(request, at=at, seconds=seconds, request_id=request_id)


async def test_client_that_stalls_does_not_make_up_for_it(autojump_clock: trio.testing.MockClock) -> None:
    """Otherwise a run would test little but the flood after each partition."""
    world = QuickWorld(replace(draw_plan(3, clients=1, rate_per_s=10.0), in_flight_max=1))
    caller, client = world.caller(), StallingApiClient(world.region)
    caller.client = client
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.workload.run_client, caller)
        await trio.sleep(100.0)
        assert len(world.history.calls) == 1
        client.opens.set()
        await trio.sleep(10.0)
        assert len(world.history.calls) < 130
        world.workload.stop()


async def test_seed_decides_what_is_asked(autojump_clock: trio.testing.MockClock) -> None:
    """The same seed and responses give the same calls, at least with a single sequential client."""
    drawn = draw_plan(9, clients=1)
    at_once = dict.fromkeys(("change_and_look", "twins", "access_key", "crowd"), 0.0)
    plan = replace(drawn, weights={**drawn.weights, **at_once}, in_flight_max=1)
    said = []
    for _ in range(2):
        world = QuickWorld(plan)
        await run_for(20.0, world, 1)
        said.append([(operation_of(request), request, at) for request, at in world.region.asked])
    assert len(said[0]) > 20
    assert said[0] == said[1]


async def test_no_step_makes_a_write_that_the_plan_leaves_out(autojump_clock: trio.testing.MockClock) -> None:
    """The key model takes rotations for immediate, so the plan of a run with an archive leaves them out."""
    weights = STEPS | {"rotate_on_demand": 0.0, "trespass": 200.0}
    world = QuickWorld(replace(EVERY_STEP, weights=weights, accounts=2))
    async with trio.open_nursery() as nursery:
        for account in ("111122223333", "444455556666"):
            caller = replace(world.caller(f"c{account}"), account=account)
            nursery.start_soon(partial(world.workload.run_client, caller, seconds=60))
    operations = {call.operation for call in world.history.calls}
    assert "EnableKeyRotation" in operations
    assert "RotateKeyOnDemand" not in operations


async def test_client_that_begins_anew_draws_no_id_twice(autojump_clock: trio.testing.MockClock) -> None:
    """After a restart it doesn't repeat its first run."""
    world = QuickWorld(replace(EVERY_STEP, weights={**STEPS, "repeat": 0.0, "twins": 0.0, "misuse_id": 0.0}, clients=1))
    for _ in range(2):
        await world.workload.run_client(world.caller(), seconds=3.0)
    ids = [call.request_id for call in world.history.calls if call.request_id is not None]
    assert len(ids) == len(set(ids)) > 10


@given(seed=st.integers(0, 10_000), clients=st.none() | st.integers(1, 12))
def test_plan_always_leaves_something_to_do(seed: int, clients: int | None) -> None:
    """Whatever a seed omits, keys are created and used, and some survive."""
    plan = draw_plan(seed, clients=clients)
    assert all(plan.weights[name] > 0 for name in ALWAYS)
    assert plan.weights["enable_key"] > plan.weights["disable_key"]
    assert plan.weights["cancel_deletion"] >= plan.weights["schedule_deletion"]
    assert plan.weights.keys() == STEPS.keys()
    assert 0 <= plan.aws_clients < plan.clients == (clients or plan.clients)
    assert plan.weights == draw_plan(seed).weights  # Given parameters don't affect the drawn ones.


def test_seeds_leave_different_steps_out() -> None:
    """Swarm testing: always mixing everything would miss bugs that need a lot of one step."""
    left_out = Counter(name for seed in range(200) for name, weight in draw_plan(seed).weights.items() if not weight)
    assert set(left_out) == set(STEPS) - set(ALWAYS)


@pytest.mark.nightly
async def test_workload_on_real_nodes(tmp_path: Path) -> None:
    """Every operation runs through both APIs at every node, and gets no response that contract 2 forbids."""
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        for name in ("n1", "n2"):
            await region.join(name, az=name)
        await region.all_serve(voters=3)
        history, begins = History(), trio.current_time()
        record = Record(history, lambda: int((trio.current_time() - begins) * 1e9))
        workload, clients = Workload(EVERY_STEP, record, seed="real nodes"), RealClients(region, tmp_path)

        async def client(number: int) -> None:
            async with clients.caller(f"c{number}", aws=number < EVERY_STEP.aws_clients) as caller:
                await workload.run_client(caller)

        def succeeded() -> tuple[set, set]:
            done = [call for call in history.calls if call.is_ok]
            return {call.operation for call in done}, {call.node for call in done}

        def is_covered(operations: set, nodes: set) -> bool:
            basic = {"Encrypt", "Decrypt", "CreateKey", "DisableKey", "DescribeKey"}
            return len(operations) > 20 and operations >= basic and nodes >= {"n0", "n1", "n2"}

        async with trio.open_nursery() as nursery:
            for number in range(EVERY_STEP.clients):
                nursery.start_soon(client, number)
            await trio.sleep(4.0)  # The least duration of the work. A busy machine needs longer to cover the same.
            with suppress(TimeoutError):  # Coverage is asserted last, because the other checks would name the cause.
                await until(lambda: is_covered(*succeeded()), seconds_max=60, every=0.1)
            coverage = succeeded()
            workload.stop()
        async with clients.caller("visitor") as caller:
            assert await workload.prove_alive(caller, seconds=5.0)
            await workload.last_look(caller, nodes=("n0", "n1", "n2"), blobs_max=40)
    assert not workload.shared.failures
    assert not check_currency(history)
    assert is_covered(*coverage), coverage


def test_chosen_request_id_is_given_out_once() -> None:
    """A client that draws a new id for each attempt must be seen to make a separate write each time."""
    next_id = request_ids(lambda: b"fresh")

    class Tries:
        async def disable_key(self, **_: object) -> list[bytes]:
            return [next_id(), next_id()]

        def at(self, _: str) -> Tries:
            return self

    async def main() -> object:
        client = NativeApiClient(Tries())  # type: ignore[arg-type]  # It has all the methods that are called.
        await client.ask(wire.DisableKeyRequest(key_id="k0"), at=None, seconds=1.0, request_id=b"chosen")
        answer, _ = await client.ask(wire.DisableKeyRequest(key_id="k0"), at="n1", seconds=1.0, request_id=b"chosen")
        return answer

    assert trio.run(main) == [b"chosen", b"fresh"]
