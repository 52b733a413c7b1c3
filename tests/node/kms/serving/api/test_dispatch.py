"""Dispatch from request to response: the order of checks, and the attribution of failures."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock, wait_all_tasks_blocked

from keycluster.cluster.authorisation.resolve import NO_KEY
from keycluster.cluster.crypto.blob import parse_blob
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.schema.commands import NO_REQUEST_ID, Outcome, decode_command, hash_parameters
from keycluster.cluster.schema.operation import Plane, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.types import KeyId, LogIndex
from keycluster.cluster.wire.access import SimulateAccessRequest
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    DisabledException,
    KeyUnavailableException,
    KMSInternalException,
    NotFoundException,
    UnrecognizedClientException,
    ValidationException,
)
from keycluster.cluster.wire.operations import (
    CreateKeyRequest,
    DecryptRequest,
    DecryptResponse,
    DescribeKeyRequest,
    DisableKeyRequest,
    EncryptRequest,
    EncryptResponse,
    GenerateRandomRequest,
    GenerateRandomResponse,
    UntagResourceRequest,
)
from keycluster.node.common.system.helpers import RealHelpers
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.serving.api import dispatch
from keycluster.node.kms.serving.api.dispatch import HELD_BACK_NS, SETTLES_SECONDS
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import AuthorisationSkipped, Invocation, carry_out
from keycluster.node.kms.upkeep.consensus.interface import NoLeader
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.node.kms.serving.api.region import ACCESS_KEY, KeptByHand, ServingRegion, pass_out


@pytest.fixture
def region() -> ServingRegion:
    return ServingRegion()


def test_both_apis_offer_every_operation_of_the_catalogue(region: ServingRegion) -> None:
    """The AWS API has only AWS's operations; operators' operations are native only (test_native.py)."""
    for_all = {name: operation for name, operation in OPERATIONS.items() if operation.plane is not Plane.OPERATOR}
    of = {service: {name for name, one in for_all.items() if one.service is service} for service in Service}
    queried = region.dispatch.query_routes
    assert region.dispatch.aws_routes.keys() == of[Service.KMS]
    assert queried[Service.IAM].keys() | queried[Service.STS].keys() == of[Service.IAM] | of[Service.STS]
    assert region.dispatch.native_routes.keys() == for_all.keys()


def test_node_without_a_lease_reads_no_state(region: ServingRegion) -> None:
    """Rule L3: the check comes first."""
    region.state.reads.clear()
    answer = region.begin("Encrypt", EncryptRequest(key_id="k", plaintext=b"x"), serving=False)
    assert isinstance(answer, CallResult)
    assert type(answer.error) is OPERATIONS["Encrypt"].unavailable
    assert region.state.reads == []


def _cached_key(call: Invocation) -> CachedKey:
    """Any account's key, past all checks."""
    key = call.node.cached_key(KeyId(call.caller.source))
    assert key is not None
    return key


FORGETFUL: dict[str, tuple[str, Callable[[Invocation], object]]] = {
    "nothing is checked": ("Decrypt", lambda call: None),
    "rights are not checked": ("Decrypt", lambda call: call.check_state(_cached_key(call))),
    "the state is not checked": ("Decrypt", lambda call: call.resolve(call.caller.source)),
    "one of two keys is checked": ("ReEncrypt", lambda call: call.check_state(call.resolve(call.caller.source))),
    "nothing is checked where no key is named": ("GenerateRandom", lambda call: None),
}


@pytest.mark.parametrize("what", FORGETFUL)
async def test_handler_that_forgets_a_check_gives_no_answer(region: ServingRegion, what: str) -> None:
    """The catalogue's conditions are enforced: a forgotten one is a refusal, not a plaintext."""
    name, checks = FORGETFUL[what]
    key = region.add_key()
    caller = msgspec.structs.replace(region.caller(), source=key.key_id)  # So that the handler knows the key.

    def handler(call: Invocation, request: object) -> GenerateRandomResponse:
        checks(call)
        return GenerateRandomResponse(plaintext=b"secret")

    with pytest.raises(AuthorisationSkipped):
        carry_out(OPERATIONS[name], handler, caller, region.context, None)
    region.dispatch.native_routes["GenerateRandom"].handler = handler
    if name == "GenerateRandom":
        answer = region.begin("GenerateRandom", GenerateRandomRequest())
        assert isinstance(answer, CallResult)
        assert isinstance(answer.error, KMSInternalException)


async def test_read_without_a_lease_reads_no_state(region: ServingRegion) -> None:
    region.applied.serving = False
    asked = region.waiting("DescribeKey", DescribeKeyRequest(key_id="k"))
    region.state.reads.clear()
    answer = await region.dispatch.perform(*asked)
    assert answer.error is not None
    assert answer.error.retryable
    assert region.state.reads == []


async def test_write_without_a_lease_is_proposed(region: ServingRegion) -> None:
    """The log decides, and it may find a leader before the caller's deadline."""
    region.applied.serving = False
    answer = await region.perform("CreateKey", CreateKeyRequest())
    assert answer.error is None


@pytest.mark.parametrize(
    ("name", "request_made"),
    [
        ("DisableKey", DisableKeyRequest(key_id="k")),
        ("UntagResource", UntagResourceRequest(key_id="k", tag_keys=("a",))),
    ],
)
async def test_write_that_knows_no_leader_is_for_another_node(
    region: ServingRegion, monkeypatch: pytest.MonkeyPatch, name: str, request_made: Any
) -> None:
    """The error is the retryable one that AWS lists for the operation."""

    async def propose(command: bytes) -> Outcome:
        raise NoLeader

    monkeypatch.setattr(region.applied, "propose", propose)
    answer = await region.perform(name, request_made)
    assert type(answer.error) is OPERATIONS[name].unavailable
    assert answer.error.may_be_made


async def test_command_carries_request_id_and_parameters(region: ServingRegion) -> None:
    """These let the region recognise a retry, and reject another request with the same id."""
    request = CreateKeyRequest(description="d")
    await region.perform("CreateKey", request, request_id=b"r" * 16)
    await region.perform("CreateKey", request)
    await region.perform("CreateKey", request, request_id=NO_REQUEST_ID)
    first, second, third = map(decode_command, region.applied.proposed)
    assert first.request_id == b"r" * 16
    assert first.params_hash == second.params_hash == hash_parameters("CreateKey", request)
    assert len({first.request_id, second.request_id, third.request_id, NO_REQUEST_ID}) == 4


@pytest.mark.parametrize(("seconds", "ends_after"), [(2, 2), (30, SETTLES_SECONDS)])
async def test_read_that_does_not_settle_ends(
    region: ServingRegion, autojump_clock: MockClock, seconds: float, ends_after: float
) -> None:
    """It fails retryably, by its deadline or in time to try another node, since this one may be partitioned."""
    region.applied.settle = trio.Event()
    key = region.add_key()
    request = DescribeKeyRequest(key_id=key.key_id)
    answer = await region.perform("DescribeKey", request, seconds=seconds)
    assert answer.response is None
    assert answer.error is not None
    assert answer.error.retryable
    assert trio.current_time() == pytest.approx(ends_after, abs=0.01)


async def test_change_that_no_node_could_decode_is_not_proposed(
    region: ServingRegion, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its callers would try again and again. No request comes to one today."""
    monkeypatch.setattr(dispatch, "COMMAND_BYTES_MAX", 100)
    answer = await region.perform("CreateKey", CreateKeyRequest(description="d" * 100))
    assert isinstance(answer.error, ValidationException)
    assert region.applied.proposed == []


@pytest.mark.parametrize("change", [{"active": False}, {"version": 2}])
async def test_access_key_withdrawn_before_a_read_s_turn_refuses_it(
    region: ServingRegion, change: dict[str, Any]
) -> None:
    """Between a request's arrival and its task's first step other steps may have been taken."""
    key = region.add_key()
    asked = region.waiting("DescribeKey", DescribeKeyRequest(key_id=key.key_id))
    region.change_access_key(**change)
    answer = await region.dispatch.perform(*asked)
    assert isinstance(answer.error, UnrecognizedClientException)


async def test_read_settles_what_it_saw(region: ServingRegion) -> None:
    """It doesn't wait for entries that were applied in the meantime."""
    asked: list[int] = []

    async def settled(index: int) -> None:
        asked.append(index)

    region.applied.settled = settled  # type: ignore[method-assign]  # Of this one only.
    key = region.add_key()
    await region.perform("DescribeKey", DescribeKeyRequest(key_id=key.key_id))
    assert asked == [region.state.applied_index]


async def test_refused_read_settles_what_it_saw_too(region: ServingRegion) -> None:
    """Rule L10: a caller who was told that a key doesn't exist must not find it at another node afterwards."""
    region.applied.settle = trio.Event()
    answers: list[CallResult] = []

    async def ask() -> None:
        unknown = DescribeKeyRequest(key_id="alias/gone")
        answers.append(await region.perform("DescribeKey", unknown))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await wait_all_tasks_blocked()
        assert answers == []
        region.applied.settle.set()
    assert isinstance(answers[0].error, NotFoundException)


def inline(region: ServingRegion, monkeypatch: pytest.MonkeyPatch, raised: BaseException) -> CallResult:
    def handler(*_: object) -> None:
        raise raised

    monkeypatch.setattr(region.dispatch.native_routes["GenerateRandom"], "handler", handler)
    answer = region.begin("GenerateRandom", GenerateRandomRequest())
    assert isinstance(answer, CallResult)
    return answer


def test_refusal_of_a_handler_is_the_answer(region: ServingRegion, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is returned unchanged."""
    assert isinstance(inline(region, monkeypatch, DisabledException("off")).error, DisabledException)


async def test_fault_of_a_handler_is_answered_without_its_text(
    region: ServingRegion, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The text may contain request data, so neither the caller nor the log gets it."""
    with capture_logs() as lines:
        error = inline(region, monkeypatch, ValueError("key material")).error
    assert isinstance(error, KMSInternalException)
    assert "key material" not in error.message + error.detail
    assert "ValueError" in error.detail
    assert [line["detail"] for line in lines] == [error.detail]


async def test_detail_of_a_refusal_is_for_the_log(region: ServingRegion, monkeypatch: pytest.MonkeyPatch) -> None:
    """This applies to handlers and to login. The caller gets only the message."""
    region.context.clear()
    region.context.keyring = Keyring(region.context.region, {2: bytes(32)}, 2)
    with capture_logs() as lines:
        inline(region, monkeypatch, KMSInternalException("", detail="of a handler"))
        with pytest.raises(KeyUnavailableException) as refused:
            region.dispatch.credential(ACCESS_KEY)
    assert [line["detail"] for line in lines] == ["of a handler", refused.value.detail]
    assert refused.value.detail


@pytest.mark.parametrize("fault", [StoreDamaged(Path("state.db"), "a row"), MemoryError()])
def test_fault_that_ends_the_node_gets_through(
    region: ServingRegion, monkeypatch: pytest.MonkeyPatch, fault: Exception
) -> None:
    """A corrupt store stops the node instead of becoming an error response."""
    with pytest.raises(type(fault)):
        inline(region, monkeypatch, fault)


async def test_os_error_of_a_handler_is_a_bug(region: ServingRegion) -> None:
    assert region.dispatch.refusal("DescribeKey", OSError()).code == "KMSInternalException"


async def test_damaged_store_found_by_a_read_ends_the_server(
    region: ServingRegion, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if the read runs in its own task."""

    def handler(*_: object) -> None:
        raise StoreDamaged(Path("state.db"), "a row")

    monkeypatch.setattr(region.dispatch.native_routes["DescribeKey"], "handler", handler)
    with pytest.raises(StoreDamaged):
        await region.perform("DescribeKey", DescribeKeyRequest(key_id="k"))


async def test_gate_counts_what_passes(region: ServingRegion) -> None:
    """It counts responses, and errors by code. Each has an audit record."""
    gate = region.gate
    answers = [
        CallResult(1, "GenerateRandom", region.caller(), msgspec.Struct(), None),
        CallResult(2, "Encrypt", region.caller(), None, DisabledException("off")),
    ]
    assert list(await pass_out(gate, answers, RequestOrigin())) == answers
    assert (gate.passed, gate.refusals) == (2, {"DisabledException": 1})
    assert [(record.number, record.error) for record in region.spool.records] == [(1, ""), (2, "DisabledException")]


@pytest.mark.slow
async def test_answers_wait_at_the_gate() -> None:
    """Contract 6: no response is sent before its audit record is durable."""
    spool = KeptByHand()
    async with ServingRegion(spool=spool).native() as client:
        asked: list[Any] = []

        async def ask() -> None:
            asked.append(await client.ask("GenerateRandom", GenerateRandomRequest(number_of_bytes=1)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await wait_all_tasks_blocked()
            assert asked == []
            spool.sync()
        assert len(asked) == 1


async def test_nothing_is_encrypted_under_a_rotation_that_is_not_settled(region: ServingRegion) -> None:
    """A node that hasn't applied the rotation would reject the ciphertext as invalid."""
    key = region.add_key()
    old = encrypted(region, key.key_id)
    assert old is not None
    region.applied.settled_index = LogIndex(4)
    rotated = region.rotate(key.key_id, index=LogIndex(5))
    assert encrypted(region, key.key_id) is None
    asked: list[int] = []

    async def settled(index: int) -> None:
        asked.append(index)
        region.applied.settled_index = LogIndex(index)

    region.applied.settled = settled  # type: ignore[method-assign]  # Of this one only.
    answer = await region.perform("Encrypt", EncryptRequest(key_id=key.key_id, plaintext=b"x"))
    assert asked == [5]
    assert isinstance(answer.response, EncryptResponse)
    assert parse_blob(answer.response.ciphertext_blob).backing_key_id == rotated.current.id
    again = encrypted(region, key.key_id)
    assert again is not None
    assert parse_blob(again).backing_key_id == rotated.current.id


def test_what_is_encrypted_is_decrypted_while_a_rotation_is_not_settled(region: ServingRegion) -> None:
    """Decrypt waits for nothing: the key that it needs is there."""
    key = region.add_key()
    blob = encrypted(region, key.key_id)
    region.applied.settled_index = LogIndex(4)
    region.rotate(key.key_id, index=LogIndex(5))
    request = DecryptRequest(ciphertext_blob=blob)
    answer = region.begin("Decrypt", request)
    assert isinstance(answer, CallResult)
    assert isinstance(answer.response, DecryptResponse)
    assert answer.response.plaintext == b"x"


async def test_unsettled_rotation_holds_an_encryption_until_its_deadline_only(region: ServingRegion) -> None:
    """The caller can then try another node."""
    key = region.add_key()
    region.applied.settled_index = LogIndex(4)
    region.rotate(key.key_id, index=LogIndex(5))
    region.applied.settle = trio.Event()
    request = EncryptRequest(key_id=key.key_id, plaintext=b"x")
    answer = await region.perform("Encrypt", request, seconds=0.01)
    assert isinstance(answer.error, KeyUnavailableException)


def encrypted(region: ServingRegion, key_id: str) -> bytes | None:
    """Returns the ciphertext if Encrypt responds immediately, or None if it waits."""
    request = EncryptRequest(key_id=key_id, plaintext=b"x")
    answer = region.begin("Encrypt", request)
    if isinstance(answer, PendingRequest):
        return None
    assert isinstance(answer.response, EncryptResponse)
    return answer.response.ciphertext_blob


async def test_refusal_that_hides_a_key_always_comes_at_the_same_time(
    region: ServingRegion, autojump_clock: MockClock
) -> None:
    """The node responds a fixed time after the request arrived, however long the check took."""
    absent = f"arn:aws:kms:us-east-1:{OTHER_ACCOUNT}:key/{NO_KEY}"
    for took_ns in (0, 4_000_000, HELD_BACK_NS + 1):
        begun = region.begin("Encrypt", EncryptRequest(key_id=absent, plaintext=b"x"))
        assert isinstance(begun, PendingRequest)
        assert begun.held_back is not None
        region.clock.move(took_ns)
        start = trio.current_time()
        answer = await region.dispatch.perform(begun, RequestOptions(start + 5, region.dispatch.running_time, None))
        assert isinstance(answer.error, AccessDeniedException)
        assert trio.current_time() - start == pytest.approx(max(HELD_BACK_NS - took_ns, 0) / 1e9)


async def test_read_that_hides_a_key_is_held_back_too(region: ServingRegion, autojump_clock: MockClock) -> None:
    absent = f"arn:aws:kms:us-east-1:{OTHER_ACCOUNT}:key/{NO_KEY}"
    start = trio.current_time()
    answer = await region.perform("DescribeKey", DescribeKeyRequest(key_id=absent))
    assert isinstance(answer.error, AccessDeniedException)
    assert trio.current_time() - start >= HELD_BACK_NS / 1e9


async def test_simulated_access_always_takes_the_same_time(
    region: ServingRegion, autojump_clock: MockClock, monkeypatch
) -> None:
    """This holds for every result, since the request may concern another account's key."""

    async def compute(_helpers, work):  # The mock clock would jump to the deadline while a real thread runs.
        return work()

    monkeypatch.setattr(RealHelpers, "compute", compute)
    for principal, action in (("root", "kms:ListKeys"), ("user/nobody", "kms:ListKeys"), ("root", "kms:Nothing")):
        start = trio.current_time()
        asked = SimulateAccessRequest(principal=principal, action_name=action)
        await region.perform("SimulateAccess", asked)
        assert trio.current_time() - start == pytest.approx(HELD_BACK_NS / 1e9)
