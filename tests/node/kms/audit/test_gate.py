"""The audit gate: no response is sent without its record, and unauthenticated clients can't fill the disk."""

from typing import Any

import msgspec
import pytest
import trio

from keycluster.cluster.schema.commands import Caller, Receipt
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import InvalidSignatureException, KeyUnavailableException, ThrottlingException
from keycluster.cluster.wire.operations import DecryptResponse, DisableKeyRequest, DisableKeyResponse
from keycluster.node.kms.audit.call_result import CallDetails, CallResult
from keycluster.node.kms.audit.gate import Gate
from keycluster.node.kms.audit.record import REFUSALS, RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.refusals import EVERY_S, KINDS_MAX
from keycluster.node.kms.audit.spool import Judged, RecordNotDurable
from tests.support.node.kms.serving.api.region import KeptAtOnce, KeptByHand, pass_out

CALLER = Caller(AccountId("111122223333"), "arn:aws:iam::111122223333:root", "AKIA", 1, "192.0.2.1")
RESPONSE = DecryptResponse(key_id="", plaintext=b"", encryption_algorithm="SYMMETRIC_DEFAULT")


class Refusing(KeptAtOnce):
    async def kept(self) -> None:
        raise RecordNotDurable("the disk is full")

    def when_kept(self, then: Judged, *, lingers: bool = False) -> None:
        then("the disk is full")


def gate_of(spool: KeptAtOnce) -> Gate:
    return Gate(AuditRecorder(spool, cluster_time=lambda: None))  # type: ignore[arg-type]


async def test_answer_is_held_back_if_its_record_is() -> None:
    """The caller gets the operation's retryable error and can try another node. Operators can still see the cause."""
    answers = [
        CallResult(1, "Decrypt", CALLER, RESPONSE, None),
        CallResult(2, "NodeStatus", CALLER, RESPONSE, None),
        CallResult(3, "Decrypt", CALLER, None, KeyUnavailableException("gone")),
    ]
    held, status, refused = await pass_out(gate_of(Refusing()), answers, RequestOrigin())
    assert held.response is None
    assert held.error is not None
    assert (held.error.message, held.error.retryable) == ("the disk is full", True)
    assert [status, refused] == answers[1:]


@pytest.mark.parametrize(
    ("caller", "refusal"), [(None, InvalidSignatureException("no")), (CALLER, ThrottlingException("too many"))]
)
async def test_floods_of_refusals_are_one_record_a_minute(caller: Caller | None, refusal: Any) -> None:
    """The limit is per network. These errors don't wait for a sync, so that a flood can't keep the disk busy."""
    spool = Refusing()
    gate = gate_of(spool)
    for host in range(100):
        [left] = await pass_out(
            gate, [CallResult(1, "Decrypt", caller, None, refusal)], RequestOrigin(f"192.0.2.{host}")
        )
        assert left.error is refusal
    assert spool.records == []
    await gate.small.record()
    [record] = spool.records
    assert (record.operation, record.count, record.error) == (REFUSALS, 100, refusal.code)
    assert (record.origin.source, record.account) == ("192.0.2.0/24", "" if caller is None else CALLER.account)


async def test_a_batch_has_a_record_for_each_call_and_one_time() -> None:
    spool, times = KeptAtOnce(), iter((5, 6))
    gate = Gate(AuditRecorder(spool, cluster_time=lambda: next(times)))
    for _ in range(2):
        await pass_out(gate, [CallResult(one, "Decrypt", CALLER, RESPONSE, None) for one in (1, 2)], RequestOrigin())
    assert [(record.number, record.time) for record in spool.records] == [(1, 5), (2, 5), (3, 6), (4, 6)]


async def test_kinds_of_refusals_are_bounded(autojump_clock: Any, nursery: trio.Nursery) -> None:
    """An attacker with an IPv6 network of its own has more addresses than a node has memory."""
    spool = KeptAtOnce()
    gate = gate_of(spool)
    await nursery.start(gate.small.run)
    for network in range(KINDS_MAX + 10):
        gate.count_refusal(RequestOrigin(f"2001:db8:{network:x}::1"), InvalidSignatureException("no"))
    await trio.sleep(EVERY_S + 1)
    assert len(spool.records) == KINDS_MAX + 1
    assert sum(record.count for record in spool.records) == KINDS_MAX + 10


def written(operation: str, request: Any, response: Any, access_key_id: str = CALLER.access_key_id) -> CallResult:
    receipt = Receipt(b"e" * 16, 1, access_key_id, CALLER.source)
    caller = msgspec.structs.replace(CALLER, access_key_id=access_key_id)
    return CallResult(1, operation, caller, response, None, request, details=CallDetails(receipt=receipt))


@pytest.mark.parametrize("refusal", ["", "the disk is full"])
def test_a_write_leaves_at_once_but_stays_in_the_journal_until_its_record_is_synced(refusal: str) -> None:
    spool, recorded, left = KeptByHand(), [], []
    gate = Gate(AuditRecorder(spool, cluster_time=lambda: None), recorded=recorded.append)
    answers = [written("DisableKey", DisableKeyRequest(key_id="k"), DisableKeyResponse())]
    gate.pass_out(answers, RequestOrigin(), left.append)
    assert (left, recorded) == ([answers], [])
    [report] = spool.waiting
    report(refusal)
    assert recorded == ([] if refusal else [b"e" * 16])


@pytest.mark.parametrize(
    "other",
    [
        CallResult(2, "Decrypt", CALLER, RESPONSE, None),
        CallResult(2, "DisableKey", CALLER, None, KeyUnavailableException("gone")),
        written("RotateDomainKey", admin.RotateDomainKeyRequest(), None),
        written("DisableKey", DisableKeyRequest(key_id="k"), DisableKeyResponse(), access_key_id="ASIA"),
    ],
    ids=["a use", "a failed write", "an operator's call", "a session's write"],
)
def test_what_the_journal_lacks_waits_even_beside_a_write(other: CallResult) -> None:
    spool, left = KeptByHand(), []
    answers = [other, written("DisableKey", DisableKeyRequest(key_id="k"), DisableKeyResponse())]
    gate_of(spool).pass_out(answers, RequestOrigin(), left.append)
    assert left == []
    spool.sync()
    assert left == [answers]
