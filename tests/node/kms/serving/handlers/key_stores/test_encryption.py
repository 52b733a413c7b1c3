"""Data-plane handlers for keys in custom key stores: their HSM requests, and their handling of the responses."""

import os
from collections.abc import Callable
from typing import Any

import pytest
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec.structs import replace

from keycluster.cluster.crypto.blob import StoreBlob, parse_blob
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.key_stores.records import (
    AWS_CLOUDHSM,
    ConnectionState,
    KeyStoreRecord,
    account_key_store_row,
    hsm_key_name,
    key_store_row,
)
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord, KeyState, RotationType
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import AccountId, LogIndex
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    CustomKeyStoreInvalidStateException,
    CustomKeyStoreNotFoundException,
    DisabledException,
    DryRunOperationException,
    IncorrectKeyException,
    InvalidCiphertextException,
    KmsError,
    KMSInvalidStateException,
    NotFoundException,
    ValidationException,
)
from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, GenerateRandom, HsmMessage, HsmRequest
from keycluster.cluster.wire.operations import (
    DecryptRequest,
    EncryptRequest,
    GenerateDataKeyRequest,
    GenerateDataKeyWithoutPlaintextRequest,
    GenerateRandomRequest,
    ReEncryptRequest,
    Shape,
)
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from tests.support.context_on_memory import ACCOUNT, NOW, OTHER_ACCOUNT, ContextOnMemory

STORE, OTHERS_STORE = "cks-0123456789abcdef0", "cks-0123456789abcdef1"
CONTEXT = {"tenant": "seven"}


class StoreKeyRegion(ContextOnMemory):
    """A region with a store key, a regular key, and another account's store key. `asked` lists the HSM requests."""

    def __init__(self) -> None:
        super().__init__()
        self.asked: list[HsmRequest] = []
        self._hsm: dict[bytes, AESGCM] = {}
        self.add_store(STORE, ACCOUNT)
        self.add_store(OTHERS_STORE, OTHER_ACCOUNT)
        self.own = self.add_key()
        self.key = self.add_store_key()
        self.second = self.add_store_key()
        self.foreign = self.add_store_key(OTHERS_STORE, OTHER_ACCOUNT)

    def add_store(self, store: str, account: AccountId, state: ConnectionState = ConnectionState.CONNECTED) -> None:
        record = KeyStoreRecord(store, account, store, "cluster-abcdefghijk", NOW, b"", state=state)
        self.put(Table.ACCOUNT_KEY_STORES, account_key_store_row(account, store), None)
        self.put(Table.KEY_STORES, key_store_row(store), record)

    def disconnect(self) -> None:
        self.add_store(STORE, ACCOUNT, ConnectionState.DISCONNECTED)

    def add_store_key(self, store: str = STORE, account: AccountId = ACCOUNT) -> KeyRecord:
        record = self.add_key(account=account)
        name = hsm_key_name(record.key_id)
        self._hsm[name] = AESGCM(os.urandom(32))
        backing = BackingKey(name, b"", NOW, RotationType.INITIAL, LogIndex(1))
        return self.change_key(record.key_id, backing_keys=(backing,), origin=AWS_CLOUDHSM, custom_key_store_id=store)

    def ask(self, request: Shape, *, caller: Caller | None = None) -> Any:
        """Runs the operation, with an HSM handling its requests."""
        made = super().ask(request, caller=caller)
        while isinstance(made, KeyStoreRequest):
            assert made.store in (STORE, OTHERS_STORE)
            made = made.then([self._answer(asked) for asked in made.requests])
        return made

    def _answer(self, asked: HsmRequest) -> HsmMessage:
        self.asked.append(asked)
        if isinstance(asked, GenerateRandom):
            return Content(b"h" * asked.count)
        assert isinstance(asked, Encrypt | Decrypt)
        key = self._hsm[asked.key]
        if isinstance(asked, Encrypt):
            nonce = os.urandom(12)
            return Content(nonce + key.encrypt(nonce, asked.content, asked.aad))
        try:
            return Content(key.decrypt(asked.content[:12], asked.content[12:], asked.aad))
        except InvalidTag:
            raise InvalidCiphertextException from None  # The HSM's CIPHERTEXT_INVALID maps to this.

    def encrypt(self, key: KeyRecord) -> bytes:
        sealed = self.ask(EncryptRequest(key_id=key.key_id, plaintext=b"a secret", encryption_context=CONTEXT))
        blob: bytes = sealed.ciphertext_blob
        return blob

    def decrypt(self, blob: bytes, **fields: Any) -> Any:
        return self.ask(DecryptRequest(ciphertext_blob=blob, **{"encryption_context": CONTEXT, **fields}))


@pytest.fixture
def region() -> StoreKeyRegion:
    return StoreKeyRegion()


def test_blob_names_its_key_and_opens_with_its_context_only(region: StoreKeyRegion) -> None:
    """It behaves like any other blob, although an HSM encrypted it."""
    blob = region.encrypt(region.key)
    parsed = parse_blob(blob)
    assert isinstance(parsed, StoreBlob)
    assert (parsed.key_id, parsed.backing_key_id) == (region.key.key_id, hsm_key_name(region.key.key_id))
    opened = region.decrypt(blob)
    assert (opened.plaintext, opened.key_id.rpartition("/")[2]) == (b"a secret", region.key.key_id)
    assert [type(asked) for asked in region.asked] == [Encrypt, Decrypt]
    for refused, context in ((blob, None), (blob, {"tenant": "Seven"}), (blob[:-1] + bytes([blob[-1] ^ 1]), CONTEXT)):
        with pytest.raises(InvalidCiphertextException):
            region.decrypt(refused, encryption_context=context)


@pytest.mark.parametrize(("source", "destination"), [("key", "own"), ("own", "key"), ("key", "second"), ("key", "key")])
def test_re_encrypt_moves_data_into_a_store_out_of_it_and_within(
    region: StoreKeyRegion, source: str, destination: str
) -> None:
    """The new blob opens under the other key, with the other context."""
    old, new = getattr(region, source), getattr(region, destination)
    moved = region.ask(
        ReEncryptRequest(
            ciphertext_blob=region.encrypt(old),
            source_encryption_context=CONTEXT,
            destination_key_id=new.key_id,
            destination_encryption_context={"other": "one"},
        )
    )
    assert (moved.source_key_id.rpartition("/")[2], moved.key_id.rpartition("/")[2]) == (old.key_id, new.key_id)
    assert region.decrypt(moved.ciphertext_blob, encryption_context={"other": "one"}).plaintext == b"a secret"
    assert parse_blob(moved.ciphertext_blob).key_id == new.key_id


def test_data_keys_are_encrypted_by_an_hsm(region: StoreKeyRegion) -> None:
    """Covers responses with and without the plaintext."""
    fields = {"key_id": region.key.key_id, "key_spec": "AES_256", "encryption_context": CONTEXT}
    made = region.ask(GenerateDataKeyRequest(**fields))
    assert region.decrypt(made.ciphertext_blob).plaintext == made.plaintext
    assert len(made.plaintext) == 32
    blind = region.ask(GenerateDataKeyWithoutPlaintextRequest(**fields))
    assert len(region.decrypt(blind.ciphertext_blob).plaintext) == 32


def test_random_bytes_come_from_the_named_store(region: StoreKeyRegion) -> None:
    """From an HSM of it, if it is the caller's and connected."""
    request = GenerateRandomRequest(number_of_bytes=9, custom_key_store_id=STORE)
    assert region.ask(request).plaintext == b"h" * 9
    messages = set()
    for unknown in (OTHERS_STORE, "cks-0123456789abcdef9"):
        with pytest.raises(CustomKeyStoreNotFoundException) as refused:
            region.ask(replace(request, custom_key_store_id=unknown))
        messages.add(refused.value.message.replace(unknown, "it"))
    assert len(messages) == 1
    region.disconnect()
    with pytest.raises(CustomKeyStoreInvalidStateException, match="DISCONNECTED"):
        region.ask(request)


def _encrypt(region: StoreKeyRegion, key_id: str, **fields: Any) -> Any:
    return region.ask(EncryptRequest(key_id=key_id, plaintext=b"x", **fields))


def test_blob_and_key_of_different_kinds_do_not_meet(region: StoreKeyRegion) -> None:
    """A blob that was changed to name a key of the other kind, or another key's material, is no ciphertext of it."""
    in_store, in_region = region.encrypt(region.key), region.encrypt(region.own)
    names_own = in_store[:2] + in_region[2:35] + in_store[35:]
    names_store = in_region[:2] + in_store[2:35] + in_region[35:]
    other_material = in_store[:19] + bytes(16) + in_store[35:]
    region.asked.clear()
    for forged in (names_own, names_store, other_material):
        with pytest.raises(InvalidCiphertextException):
            region.decrypt(forged)
    assert region.asked == []


REFUSED: dict[str, tuple[Callable[[StoreKeyRegion], object], type[KmsError]]] = {
    "another key is named": (
        lambda region: region.decrypt(region.encrypt(region.key), key_id=region.own.key_id),
        IncorrectKeyException,
    ),
    "a dry run of Encrypt succeeds": (
        lambda region: _encrypt(region, region.key.key_id, dry_run=True),
        DryRunOperationException,
    ),
    "a dry run of Decrypt succeeds": (
        lambda region: region.decrypt(region.encrypt(region.key), dry_run=True),
        DryRunOperationException,
    ),
    "a dry run of Decrypt fails by the ciphertext": (
        lambda region: region.decrypt(region.encrypt(region.key), dry_run=True, encryption_context=None),
        InvalidCiphertextException,
    ),
    "an unknown key": (lambda region: _encrypt(region, "11111111-2222-3333-4444-555555555555"), NotFoundException),
    "another account's key": (lambda region: _encrypt(region, region.foreign.key_id), NotFoundException),
    "no size of a data key": (
        lambda region: region.ask(GenerateDataKeyRequest(key_id=region.key.key_id)),
        ValidationException,
    ),
}


@pytest.mark.parametrize(("use", "error"), REFUSED.values(), ids=REFUSED)
def test_refusals_are_those_of_other_keys(
    region: StoreKeyRegion, use: Callable[[StoreKeyRegion], object], error: type[KmsError]
) -> None:
    """A caller without permission for a key can't tell that it is in a store."""
    with pytest.raises(error):
        use(region)


def test_blob_of_a_missing_key_and_of_anothers_look_the_same(region: StoreKeyRegion) -> None:
    """Neither causes an HSM request."""
    blob = region.encrypt(region.key)
    foreign = blob[:3] + hsm_key_name(region.foreign.key_id) * 2 + blob[35:]
    missing = blob[:3] + bytes(32) + blob[35:]
    region.asked.clear()
    messages = set()
    for other in (foreign, missing):
        with pytest.raises(AccessDeniedException) as refused:
            region.decrypt(other)
        messages.add(refused.value.message)
    assert len(messages) == 1
    assert region.asked == []


@pytest.mark.parametrize(
    ("state", "connected", "error"),
    [
        (KeyState.DISABLED, True, DisabledException),
        (KeyState.PENDING_DELETION, True, KMSInvalidStateException),
        (KeyState.ENABLED, False, KMSInvalidStateException),
        (KeyState.DISABLED, False, KMSInvalidStateException),
    ],
)
def test_key_that_may_not_be_used_asks_no_hsm(
    region: StoreKeyRegion, state: KeyState, *, connected: bool, error: type[KmsError]
) -> None:
    """Its own state counts, and that of its store."""
    blob = region.encrypt(region.key)
    region.change_key(region.key.key_id, state=state)
    if not connected:
        region.disconnect()
    region.asked.clear()
    for use in (lambda: region.encrypt(region.key), lambda: region.decrypt(blob)):
        with pytest.raises(error, match=region.key.key_id):
            use()
    assert region.asked == []
