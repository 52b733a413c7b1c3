"""A simulated region's clients make the same calls for the same seed, and run the final checks."""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest
import trio

from keycluster.simulations.checkers.check import check_all
from keycluster.simulations.checkers.currency import check_currency
from keycluster.simulations.checkers.history import History, OutcomeKind
from keycluster.simulations.checkers.isolation import own_calls
from keycluster.simulations.checkers.references import managed_key_named, role_taken
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.workload import SimWorkload
from keycluster.simulations.runs import Failure
from keycluster.simulations.trace import Trace
from keycluster.simulations.workload.api_client import CHANGES
from keycluster.simulations.workload.crowds import CALLS, NO_ALIAS
from keycluster.simulations.workload.plan import STEPS, Plan, draw_plan
from tests.support.simulations.region.quiet_region import in_region

PLAN = replace(
    draw_plan(1, clients=4, rate_per_s=60.0),
    weights={**STEPS, "crowd": 0.0, "key_kind": 0.0},
    aws_clients=1,
    clients_without_ids=0,
    accounts=1,
    keys_max=5,
    pin_chance=0.3,
    in_flight_max=4,
)


class Ran:
    """A finished run without faults."""

    def __init__(self, plan: Plan = PLAN, *, seconds: float = 5.0, days: tuple[int, ...] = ()) -> None:
        self.history, self.trace = History(), Trace()
        self.alive = False
        self.found: list[Failure] = []
        self.plan, self.seconds, self.days = plan, seconds, days
        self.work: SimWorkload
        in_region(self._body, trace=self.trace)

    async def _body(self, region: SimRegion) -> None:
        self.work = work = SimWorkload(region, self.plan, seed="7", history=self.history, trace=self.trace)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.run)
            await trio.sleep(self.seconds)
            await work.stop()
        self.alive = await work.prove_alive(seconds=5.0)
        for days in self.days:
            await work.let_time_pass(days=days)
        await work.last_look(blobs_max=30)
        self.found = region.checks.failures


@pytest.fixture(scope="module")
def ran() -> Ran:
    return Ran()


@pytest.mark.nightly
def test_clients_do_a_little_of_everything(ran: Ran) -> None:
    """They use every node and both APIs, and get no response that contract 2 forbids."""
    done = Counter(call.operation for call in ran.history.calls if call.is_ok)
    assert len(done) > 20
    assert {call.client for call in ran.history.calls} >= {"c0", "c1", "c2", "c3", "visitor"}
    assert {call.node for call in ran.history.calls if call.is_ok} >= {"n0", "n1", "n2"}
    assert {(call.request_id or "/").split("/")[0] for call in ran.history.calls} == {"native", "aws", ""}
    assert (ran.alive, ran.work.failures, check_currency(ran.history)) == (True, [], [])


@pytest.mark.nightly
def test_nothing_is_in_doubt_without_faults(ran: Ran) -> None:
    """Only faults cause unknown outcomes. Without them, every call gets a response."""
    assert not [call.describe() for call in ran.history.calls if call.kind is OutcomeKind.UNKNOWN]


@pytest.mark.nightly
def test_last_look_asks_for_what_was_encrypted(ran: Ran) -> None:
    """It checks each key at each node, and ciphertexts from the whole run."""
    last = [call for call in ran.history.calls if call.client == "visitor"]
    keys = {call.key for call in ran.history.calls if call.operation == "CreateKey" and call.is_ok}
    assert {(call.key, call.node) for call in last if call.operation == "DescribeKey"} == {
        (key, node) for key in keys for node in ("n0", "n1", "n2")
    }
    assert sum(call.operation == "Decrypt" for call in last) == 30


@pytest.mark.nightly
def test_same_seed_asks_and_is_answered_the_same(ran: Ran) -> None:
    """The bytes are identical, with TLS, HTTP, logins and four concurrent programs."""
    again = Ran()
    assert again.trace.sha256() == ran.trace.sha256()
    assert list(again.history.to_json_lines()) == list(ran.history.to_json_lines())


@pytest.mark.nightly
def test_another_process_with_other_hashes_does_the_same(ran: Ran) -> None:
    """Nothing depends on the order of a set or on a hash."""
    code = f"import runpy; print(runpy.run_path({__file__!r})['Ran']().trace.sha256())"
    environment = {**os.environ, "PYTHONHASHSEED": "4711"}
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=environment, check=True)
    assert said.stdout.split()[-1] == ran.trace.sha256()


@pytest.mark.nightly
def test_other_kinds_of_keys_are_used_refused_and_left_to_expire() -> None:
    ran = Ran(replace(PLAN, weights={**PLAN.weights, "key_kind": 60.0}), seconds=3.0, days=(8,))
    assert {
        *(f"{operation} ok" for operation in ("Sign", "Verify", "GenerateMac", "DeleteImportedKeyMaterial")),
        "Sign refused DisabledException",
        "Sign refused KMSInvalidStateException",
    } <= ran.history.counts().keys()
    assert any("ValidTo" in call.arguments and call.is_ok for call in ran.history.calls)
    assert (check_all(ran.history), ran.work.failures, ran.found) == ([], [], [])


@pytest.mark.nightly
def test_accounts_do_the_same_side_by_side() -> None:
    """They use the same alias names. Attempts on the other's keys are denied, and mislead no checker."""
    plan = replace(PLAN, accounts=2, aws_clients=2, weights={**PLAN.weights, "trespass": 10.0, "service": 0.0})
    ran = Ran(plan, days=(8,))
    accounts = [
        {call.arguments["AliasName"] for call in own if call.operation == "CreateAlias" and call.is_ok}
        for own in (history.calls for history in ran.history.by_account())
    ]
    assert len(accounts) == 2
    assert accounts[0] & accounts[1]
    assert len(own_calls(ran.history).calls) < len(ran.history.calls) - 10
    assert (check_all(ran.history), ran.work.failures) == ([], [])


@pytest.mark.nightly
def test_change_without_an_id_is_never_repeated() -> None:
    """The region couldn't tell such a retry from a second write."""
    plan = replace(PLAN, aws_clients=2, clients_without_ids=2, clients=3)
    ran = Ran(plan, seconds=3.0)
    changes = [call for call in ran.history.calls if call.client in ("c0", "c1") and call.operation in CHANGES]
    made_by_operator = {"CreateAccessKey", "DeactivateAccessKey"}
    assert {call.request_id for call in changes if call.operation not in made_by_operator} == {None}
    assert check_all(ran.history) == []


@pytest.mark.nightly
def test_crowd_at_the_end_is_answered() -> None:
    """With more concurrent calls than a node accepts per connection, the client queues them and none is throttled."""
    ran = Ran(replace(PLAN, weights={**STEPS, "crowd": 0.001}), seconds=1.0)
    crowd = [call for call in ran.history.calls if call.key == NO_ALIAS]
    assert len(crowd) > CALLS
    assert {call.code for call in crowd} == {"NotFoundException"}


@pytest.mark.nightly
def test_time_that_passes_ends_keys_and_rotates_others() -> None:
    """Deletion takes longer than any run, so clocks advance at the end and an operator confirms the jump. Each key is
    rotated once per period."""
    weights = {**dict.fromkeys(STEPS, 0.0), "create_key": 1.0, "encrypt": 3.0, "enable_rotation": 1.0}
    plan = replace(PLAN, weights={**weights, "schedule_deletion": 1.0}, clients=2, aws_clients=0, rate_per_s=20.0)
    ran = Ran(plan, days=(95, 95, 400))
    scheduled = {call.key for call in ran.history.calls if call.operation == "ScheduleKeyDeletion" and call.is_ok}
    assert scheduled
    by_itself = [(call.operation, call.key) for call in ran.history.calls if call.client == "region"]
    assert {key for operation, key in by_itself if operation == "CompleteKeyDeletion"} == scheduled
    rotated = Counter(
        call.key for call in ran.history.calls if call.operation == "RotateKeyAutomatically" and call.is_ok
    )
    assert max(rotated.values()) == 3  # The key with the shortest period, which the visitor created.
    assert (ran.found, check_all(ran.history)) == ([], [])
    last = [call for call in ran.history.calls if call.client == "visitor" and call.operation == "DescribeKey"]
    assert {call.key for call in last if call.code == "NotFoundException"} == scheduled
    assert any(
        call.operation == "ListKeyRotations" and call.is_ok and call.value["Rotations"] for call in ran.history.calls
    )


@pytest.mark.nightly
def test_services_are_let_in_and_thrown_out() -> None:
    """Each uses its AWS managed key at all nodes. The account can't use it, nor can the service without its role."""
    weights = {**dict.fromkeys(STEPS, 0.0), "create_key": 0.1, "service": 1.0}
    ran = Ran(replace(PLAN, weights=weights, clients=2, rate_per_s=30.0), seconds=2.0)
    uses = [call for call in ran.history.calls if managed_key_named(call) and call.operation == "Encrypt"]
    taken = [call.value["Credentials"] for call in ran.history.calls if role_taken(call) and call.is_ok]
    sessions = {credentials["AccessKeyId"] for credentials in taken}
    by_service = Counter(call.code for call in uses if call.access_key_id in sessions)
    assert by_service.keys() == {"", "UnrecognizedClientException"}
    assert {call.code for call in uses if call.access_key_id not in sessions} == {"AccessDeniedException"}
    assert (check_all(ran.history), ran.work.failures, ran.found) == ([], [], [])


@pytest.mark.nightly
def test_stop_waits_for_what_is_under_way() -> None:
    """When `stop` returns, every call has completed or timed out."""

    async def body(region: SimRegion) -> object:
        history, trace = History(), Trace()
        work = SimWorkload(region, replace(PLAN, rate_per_s=200.0), seed="3", history=history, trace=trace)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work.run)
            await trio.sleep(1.0)
            for node in region.nodes.values():
                node.crash("a test")
            await trio.sleep(0.5)
            await work.stop()
        return len(history.calls) > 50, [call for call in history.calls if call.outcome is None]

    assert in_region(body) == (True, [])


def test_dead_region_is_not_alive() -> None:
    """A liveness check that can't fail would prove nothing."""

    async def body(region: SimRegion) -> object:
        work = SimWorkload(region, PLAN, seed="3", history=History(), trace=Trace())
        seen: list[bool] = [await work.prove_alive(seconds=5.0)]
        for node in list(region.nodes.values())[:2]:
            node.crash("a test")
        seen.append(await work.prove_alive(seconds=5.0))
        return seen

    assert in_region(body) == [True, False]


def test_visitor_knows_nothing_of_the_clients() -> None:
    """The nemesis doesn't target it, and it calls like any other program."""

    async def body(region: SimRegion) -> object:
        work = SimWorkload(region, PLAN, seed="3", history=History(), trace=Trace())
        return work.names

    assert in_region(body) == ["c0", "c1", "c2", "c3"]
