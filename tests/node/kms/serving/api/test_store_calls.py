"""Failover between scripted HSMs: which one a request tries next, and when it gives up."""

from collections.abc import Collection, Sequence
from typing import Any

import msgspec
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.key_stores.records import AWS_CLOUDHSM, ConnectionState, KeyStoreRecord, key_store_row
from keycluster.cluster.schema.keys.records import BackingKey, DisabledMaterial, KeyRecord, RotationType
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import AccountId, LogIndex, NodeId
from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, HsmCode, HsmMessage, HsmRefusal, HsmRequest
from keycluster.cluster.wire.key_materials import ListKeyMaterialsRequest
from keycluster.cluster.wire.material_ids import material_digest
from keycluster.cluster.wire.operations import DecryptRequest, EncryptRequest, GenerateDataKeyRequest, ReEncryptRequest
from keycluster.node.common.system.helpers import RealHelpers
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.serving.api.dispatch import Dispatch
from keycluster.node.kms.serving.api.route import PendingRequest, RequestOptions
from keycluster.node.kms.serving.key_stores.refusals import UNREACHABLE_TEXT
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions, NoHsmReady, NoHsmResponse
from tests.support.context_on_memory import ACCOUNT, NOW
from tests.support.node.kms.serving.api.region import ACCESS_KEY, ServingRegion, pass_out

STORE = "cks-0123456789abcdef0"
A, B = NodeId("hsm-a"), NodeId("hsm-b")


class Hsms(KeyStoreSessions):
    """Two HSMs, A preferred to B. `takes` sets their latencies, and `refuses` their errors."""

    def __init__(self) -> None:
        self.takes = {A: 0.0, B: 0.0}
        self.refuses: dict[tuple[NodeId, type[HsmRequest]], HsmCode] = {}
        self.asked: list[NodeId] = []
        self.material = b""

    def is_ready(self, store: str, avoided: Collection[NodeId] = ()) -> bool:
        return bool({A, B} - set(avoided))

    async def until_ready(self, store: str, avoided: Collection[NodeId] = (), *, deadline: float) -> None:
        raise NoHsmReady("both have failed")

    async def ask_all(
        self,
        store: str,
        requests: Sequence[HsmRequest],
        *,
        request_ids: Sequence[bytes],
        deadline: float,
        avoided: Collection[NodeId] = (),
    ) -> tuple[NodeId, Sequence[HsmMessage | HsmRefusal]]:
        member = min({A, B} - set(avoided))
        self.asked.append(member)
        with trio.move_on_at(deadline):
            await trio.sleep(self.takes[member])
            return member, [self._answer(member, request) for request in requests]
        raise NoHsmResponse(member, "it is slow")

    def _answer(self, member: NodeId, request: HsmRequest) -> HsmMessage | HsmRefusal:
        code = self.refuses.get((member, type(request)))
        result = Content(bytes(30), self.material)
        return result if code is None else HsmRefusal(code, "device key k" * (code is HsmCode.TOKEN_FAILED))


class StoreRegion(ServingRegion):
    def __init__(self) -> None:
        super().__init__()
        self.hsms = Hsms()
        self.dispatch = Dispatch(self.context, clock=self.watched, helpers=RealHelpers(), sessions=self.hsms)
        store = KeyStoreRecord(STORE, ACCOUNT, "store", "cluster", NOW, b"", state=ConnectionState.CONNECTED)
        self.put(Table.KEY_STORES, key_store_row(STORE), store)
        backing = BackingKey(b"n" * 16, b"", NOW, RotationType.INITIAL, LogIndex(1))
        self.key: KeyRecord = self.change_key(
            self.add_key().key_id, backing_keys=(backing,), origin=AWS_CLOUDHSM, custom_key_store_id=STORE
        )

    def caller(self, account: AccountId = ACCOUNT) -> Caller:
        """Returns a logged-in caller, whose credential can be looked up again."""
        credential = self.context.credential(ACCESS_KEY)
        assert credential is not None
        return credential.caller("192.0.2.1")

    async def answer(self, operation: str, request: Any, *, seconds: float = 20) -> CallResult:
        waiting = self.begin(operation, request)
        assert isinstance(waiting, PendingRequest)
        return await self.dispatch.perform(
            waiting, RequestOptions(trio.current_time() + seconds, self.dispatch.running_time, None)
        )

    async def encrypt(self, **fields: Any) -> CallResult:
        return await self.answer("Encrypt", EncryptRequest(key_id=self.key.key_id, plaintext=b"x"), **fields)


@pytest.fixture
def region(autojump_clock: MockClock) -> StoreRegion:
    return StoreRegion()


@pytest.mark.slow
async def test_slow_hsms_get_more_time(region: StoreRegion) -> None:
    """Each gets one second, then two, then four, so an overloaded cluster still responds eventually."""
    region.hsms.takes = {A: 3.0, B: 3.5}
    assert (await region.encrypt()).error is None
    assert region.hsms.asked == [A, B, A, B, A]


@pytest.mark.slow
async def test_silence_ends_at_the_deadline(region: StoreRegion) -> None:
    """The caller's deadline applies, however long the HSMs are allowed to take."""
    region.hsms.takes = {A: 60.0, B: 60.0}
    began = trio.current_time()
    answer = await region.encrypt(seconds=5)
    assert trio.current_time() - began < 5.1
    assert answer.error is not None
    assert answer.error.code == "ThrottlingException"


@pytest.mark.parametrize("busy", [A, B])
async def test_a_busy_hsm_outweighs_one_without_its_device(region: StoreRegion, busy: NodeId) -> None:
    region.hsms.refuses = {(A, Encrypt): HsmCode.TOKEN_FAILED, (B, Encrypt): HsmCode.TOKEN_FAILED}
    error = (await region.encrypt()).error
    assert (error.message, "device key" in error.explained) == (UNREACHABLE_TEXT, True)
    region.hsms.refuses[busy, Encrypt] = HsmCode.THROTTLED
    assert (await region.encrypt()).error.code == "ThrottlingException"


@pytest.mark.parametrize(
    ("code", "error"),
    [(HsmCode.THROTTLED, "ThrottlingException"), (HsmCode.NOT_READY, "KMSInvalidStateException")],
)
async def test_refusal_counts_once_every_hsm_has_refused(region: StoreRegion, code: HsmCode, error: str) -> None:
    """One after the other, and none twice."""
    region.hsms.refuses = {(A, Encrypt): code}
    assert (await region.encrypt()).error is None
    region.hsms.refuses[B, Encrypt] = code
    region.hsms.asked.clear()
    refused = (await region.encrypt()).error
    assert refused is not None
    assert refused.code == error
    assert region.hsms.asked == [A, B]


async def test_a_slow_hsm_gets_more_time_while_the_other_fails(region: StoreRegion) -> None:
    region.hsms.refuses, region.hsms.takes[B] = {(A, Encrypt): HsmCode.TOKEN_FAILED}, 1.5
    assert (await region.encrypt()).error is None
    assert region.hsms.asked == [A, B, A, B]


async def test_re_encrypt_that_hsms_do_by_halves_ends(region: StoreRegion) -> None:
    """If one HSM only decrypts and the other only encrypts, the request fails instead of retrying endlessly."""
    sealed = (await region.encrypt()).response
    blob = msgspec.to_builtins(sealed, builtin_types=(bytes,))["CiphertextBlob"]
    region.hsms.refuses = {(A, Encrypt): HsmCode.NOT_READY, (B, Decrypt): HsmCode.NOT_READY}
    region.hsms.asked.clear()
    request = ReEncryptRequest(ciphertext_blob=blob, destination_key_id=region.key.key_id)
    moved = await region.answer("ReEncrypt", request)
    assert moved.error is not None
    assert region.hsms.asked == [A, A, B]


# Disabled material

LATER = b"l" * 16


def disable(region: StoreRegion, name: bytes) -> str:
    material_id = material_digest(region.key.key_id, name)
    region.change_key(region.key.key_id, disabled_materials=(DisabledMaterial(material_id, NOW),))
    return material_id.hex()


@pytest.mark.parametrize("dry_run", [None, True])
@pytest.mark.parametrize("material", [b"", LATER], ids=["original", "later"])
async def test_a_result_of_disabled_material_is_refused(region: StoreRegion, material: bytes, dry_run) -> None:
    region.hsms.material, key_id = material, region.key.key_id
    blob = (await region.encrypt()).response.ciphertext_blob
    material_id = disable(region, material or region.key.current.id)
    requests = {
        "Decrypt": DecryptRequest(ciphertext_blob=blob, dry_run=dry_run),
        "ReEncrypt": ReEncryptRequest(ciphertext_blob=blob, destination_key_id=key_id, dry_run=dry_run),
        "Encrypt": EncryptRequest(key_id=key_id, plaintext=b"x", dry_run=dry_run),
        "GenerateDataKey": GenerateDataKeyRequest(key_id=key_id, number_of_bytes=8, dry_run=dry_run),
    }
    for operation, request in requests.items():
        await pass_out(region.gate, [answer := await region.answer(operation, request)], RequestOrigin())
        assert f"{material_id} is disabled" in answer.error.message
        assert region.spool.records[-1].material in (material_id, [material_id, None])
    region.hsms.material = b"o" * 16
    for operation, request in requests.items():
        error = (await region.answer(operation, request)).error
        assert (error and error.code) == ("DryRunOperationException" if dry_run else None)


async def test_material_that_is_disabled_while_a_response_waits_gives_nothing(region: StoreRegion) -> None:
    region.hsms.material = LATER
    answer = await region.encrypt()
    disable(region, LATER)
    [released] = await pass_out(region.gate, [answer], RequestOrigin())
    assert (answer.error, released.response, released.error.code) == (None, None, "KMSInvalidStateException")


@pytest.mark.parametrize("trouble", ["failing", "disconnected"])
async def test_materials_are_listed_without_the_hsms(region: StoreRegion, trouble: str) -> None:
    async def states() -> list[str]:
        answer = await region.answer("ListKeyMaterials", ListKeyMaterialsRequest(key_id=region.key.key_id))
        [released] = await pass_out(region.gate, [answer], RequestOrigin())
        return [one.key_material_state for one in released.response.materials]

    region.hsms.material = LATER
    assert await states() == ["NON_CURRENT", "CURRENT"]
    if trouble == "failing":
        region.hsms.refuses = dict.fromkeys([(A, Encrypt), (B, Encrypt)], HsmCode.AWAITS_BACKUP)
    else:
        store = replace(region.context.key_store(STORE), state=ConnectionState.DISCONNECTED)
        region.put(Table.KEY_STORES, key_store_row(STORE), store)
    assert await states() == ["UNKNOWN"]
