"""The vectors of docs/internals/formats.md for keys, tokens, contexts and blobs, through every entry point."""

from hashlib import sha256
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.kdf.kbkdf import KBKDFHMAC, CounterLocation, Mode

from keycluster.cluster.crypto.blob import (
    Blob,
    BlobKey,
    BlobMalformed,
    BlobUnverified,
    StoreBlob,
    parse_blob,
    store_blob,
    store_blob_header,
)
from keycluster.cluster.crypto.encryption_context import canonical_context
from keycluster.cluster.crypto.hierarchy import Keyring, Purpose, hkdf_info
from keycluster.cluster.crypto.import_token import fingerprint, make_import_token, open_import_token, parse_import_token
from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.crypto.token import (
    TokenMeta,
    open_backing_key,
    open_secret,
    seal_backing_key,
    seal_secret,
)
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.schema.keys.records import BackingKey, KeyRecord, KeyState, RotationType
from keycluster.cluster.types import LogIndex
from keycluster.cluster.wire.errors import InvalidCiphertextException
from keycluster.cluster.wire.operations import (
    DecryptRequest,
    EncryptRequest,
    GenerateDataKeyRequest,
    ReEncryptRequest,
)
from tests.support.context_on_memory import NOW, ContextOnMemory, SeededEntropy
from tests.support.format_vectors import FORMATS, format_vectors

BLOBS = format_vectors("blob")
Vector = dict[str, Any]


def keyring(vector: Vector) -> Keyring:
    number = vector["generation"]
    return Keyring(vector["region"], {number: vector["generation key"]}, number)


class VectorEntropy(SeededEntropy):
    """Gives out the random bytes of vectors, in order."""

    def __init__(self, *pieces: bytes) -> None:
        super().__init__()
        self._pieces = list(pieces)

    def random_bytes(self, count: int) -> bytes:
        piece = self._pieces.pop(0)
        assert len(piece) == count, "asked for another number of random bytes than the format says"
        return piece


def parsed(whole: bytes) -> Blob:
    """A blob of suite 1."""
    blob = parse_blob(whole)
    assert isinstance(blob, Blob)
    return blob


def region_with(vector: Vector) -> ContextOnMemory:
    """A region that has the vector's key, its token sealed for that region as documented."""
    region = ContextOnMemory()
    meta = TokenMeta(
        account=region.caller().account,
        key_id=vector["key id"],
        backing_key_id=vector["backing key id"],
        spec="SYMMETRIC_DEFAULT",
        usage="ENCRYPT_DECRYPT",
        origin="AWS_KMS",
    )
    token = seal_backing_key(region.keyring, 1, vector["backing key"], meta=meta, nonce=bytes(12))
    backing = BackingKey(vector["backing key id"], token, NOW, RotationType.INITIAL, LogIndex(2))
    record = KeyRecord(vector["key id"], meta.account, NOW, KeyState.ENABLED, (backing,))
    region.put_key(record)
    return region


@pytest.mark.parametrize("vector", format_vectors("purpose key"))
def test_purpose_key_vector(vector: Vector) -> None:
    """HKDF with the documented info, by our code and by `cryptography` alone."""
    purpose = Purpose(vector["purpose"])
    assert hkdf_info(vector["region"], vector["generation"], purpose) == vector["info"]
    assert keyring(vector).purpose_key(vector["generation"], purpose) == vector["purpose key"]
    by_hand = HKDF(algorithm=SHA256(), length=32, salt=b"keycluster/domain-key/1", info=vector["info"])
    assert by_hand.derive(vector["generation key"]) == vector["purpose key"]


def test_every_purpose_is_documented() -> None:
    """The table of purposes in the document is the enumeration."""
    section = FORMATS.read_text().split("## Purpose keys")[1].split("\n## ")[0]
    rows = [line.split("`")[1] for line in section.splitlines() if line.startswith("| `")]
    assert rows == [purpose.value for purpose in Purpose]


@pytest.mark.parametrize("vector", format_vectors("key token"))
def test_key_token_vector(vector: Vector) -> None:
    """Sealed and opened by our code, and opened by `cryptography` alone with the documented additional data."""
    ring = keyring(vector)
    meta = TokenMeta(
        account=vector["account"],
        key_id=vector["key id"],
        backing_key_id=vector["backing key id"],
        spec=vector["spec"],
        usage=vector["usage"],
        origin=vector["origin"],
    )
    token = seal_backing_key(ring, vector["generation"], vector["backing key"], meta=meta, nonce=vector["nonce"])
    assert token == vector["token"]
    assert open_backing_key(ring, token, meta) == vector["backing key"]
    gcm = AESGCM(ring.purpose_key(vector["generation"], Purpose.TOKEN))
    assert gcm.decrypt(token[5:17], token[17:], vector["additional data"]) == vector["backing key"]


@pytest.mark.parametrize("vector", format_vectors("import token"))
def test_import_token_vector(vector: Vector) -> None:
    """Made and opened by our code, and opened as a blob with the documented header."""
    under, token = BlobKey(vector["key id"], vector["secret id"], vector["secret"]), vector["token"]
    wrapping_key = PrivateKey(KEY_SPECS[vector["wrapping spec"]], vector["wrapping key"])
    terms = vector["algorithm"], vector["valid to"]
    assert make_import_token(under, wrapping_key, *terms, vector["salt and nonce"]) == token
    claimed = parse_import_token(token)
    assert (claimed.algorithm, claimed.valid_to) == terms
    assert open_import_token(claimed, under).der == wrapping_key.der
    header = b"\x02\x03" + (4096).to_bytes(2) + vector["valid to"].to_bytes(8)
    assert under.decrypt(parsed(token.removeprefix(header)), header) == wrapping_key.der
    by_hand = sha256(b"keycluster/imported-material/2" + vector["key id"].encode() + vector["material"]).digest()
    assert fingerprint(vector["key id"], vector["material"]) == by_hand == vector["fingerprint"]


@pytest.mark.parametrize("vector", format_vectors("sealed secret"))
def test_sealed_secret_vector(vector: Vector) -> None:
    ring, purpose, owner = keyring(vector), Purpose(vector["purpose"]), vector["owner"]
    sealed = seal_secret(
        ring, vector["generation"], purpose, secret=vector["secret"], owner=owner, nonce=vector["nonce"]
    )
    assert sealed == vector["sealed"]
    assert open_secret(ring, purpose, sealed, owner=owner) == vector["secret"]
    gcm = AESGCM(ring.purpose_key(vector["generation"], purpose))
    assert gcm.decrypt(sealed[5:17], sealed[17:], vector["additional data"]) == vector["secret"]


@pytest.mark.parametrize("vector", format_vectors("canonical context"))
def test_canonical_context_vector(vector: Vector) -> None:
    """The order of the pairs doesn't matter."""
    context = vector["context"]
    assert canonical_context(context) == vector["canonical"]
    assert canonical_context(dict(reversed(context.items()))) == vector["canonical"]


@pytest.mark.parametrize("vector", BLOBS)
def test_blob_vector_by_the_document_alone(vector: Vector) -> None:
    """Built from `cryptography` and the page, with none of our code."""
    context = sha256(canonical_context(vector["context"])).digest()
    kdf = KBKDFHMAC(
        algorithm=SHA256(),
        mode=Mode.CounterMode,
        length=64,
        rlen=4,
        llen=4,
        location=CounterLocation.BeforeFixed,
        label=b"keycluster/blob/1",
        context=vector["header"] + context,
        fixed=None,
    )
    assert kdf.derive(vector["backing key"]) == vector["derived key"] + vector["commitment"]
    assert vector["header"][35:] == vector["random"][:16]
    additional = vector["header"] + vector["random"][16:] + vector["commitment"]
    sealed = AESGCM(vector["derived key"]).encrypt(vector["random"][16:], vector["plaintext"], additional)
    assert additional + len(vector["plaintext"]).to_bytes(2, "big") + sealed == vector["blob"]


@pytest.mark.parametrize("vector", BLOBS)
def test_blob_vector(vector: Vector) -> None:
    """Uses our own codec."""
    key = BlobKey(vector["key id"], vector["backing key id"], vector["backing key"])
    context = canonical_context(vector["context"])
    assert key.encrypt(vector["plaintext"], context, vector["random"]) == vector["blob"]
    blob = parsed(vector["blob"])
    assert (blob.key_id, blob.backing_key_id) == (vector["key id"], vector["backing key id"])
    assert key.decrypt(blob, context) == vector["plaintext"]


@pytest.mark.parametrize("vector", format_vectors("store blob"))
def test_store_blob_vector(vector: Vector) -> None:
    """Uses our own codec, with `cryptography` in place of the HSM."""
    header = store_blob_header(vector["key id"], vector["backing key id"])
    additional = header + canonical_context(vector["context"])
    assert additional == vector["additional data"]
    sealed = vector["nonce"] + AESGCM(vector["hsm key"]).encrypt(vector["nonce"], vector["plaintext"], additional)
    assert store_blob(header, sealed) == vector["blob"]
    assert parse_blob(vector["blob"]) == StoreBlob(vector["key id"], vector["backing key id"], header, sealed)


@pytest.mark.parametrize("vector", BLOBS)
def test_blob_vector_through_the_operations(vector: Vector) -> None:
    """Encrypt, Decrypt, both sides of ReEncrypt, and GenerateDataKey give and take the vector's bytes."""
    region = region_with(vector)
    node_context = region.context
    context, blob, plaintext = vector["context"], vector["blob"], vector["plaintext"]

    node_context.entropy = VectorEntropy(vector["random"])
    sealed = region.ask(EncryptRequest(key_id=vector["key id"], plaintext=plaintext, encryption_context=context))
    assert sealed.ciphertext_blob == blob

    opened = region.ask(DecryptRequest(ciphertext_blob=blob, encryption_context=context))
    assert opened.plaintext == plaintext

    node_context.entropy = VectorEntropy(vector["random"])
    again = region.ask(
        ReEncryptRequest(
            ciphertext_blob=blob,
            destination_key_id=vector["key id"],
            source_encryption_context=context,
            destination_encryption_context=context,
        )
    )
    assert again.ciphertext_blob == blob

    node_context.entropy = VectorEntropy(plaintext, vector["random"])
    request = GenerateDataKeyRequest(
        key_id=vector["key id"], number_of_bytes=len(plaintext), encryption_context=context
    )
    data_key = region.ask(request)
    assert (data_key.plaintext, data_key.ciphertext_blob) == (plaintext, blob)


@pytest.mark.parametrize("vector", format_vectors("refused blob"), ids=lambda vector: vector["why"])
def test_refused_blob_vector(vector: Vector) -> None:
    """Refused by the codec as documented, and by Decrypt as an invalid ciphertext."""
    first = BLOBS[0]
    key, context = BlobKey(first["key id"], first["backing key id"], first["backing key"]), first["context"]
    expected = {"malformed": BlobMalformed, "unverified": BlobUnverified}[vector["error"]]
    with pytest.raises(expected):
        key.decrypt(parsed(vector["blob"]), canonical_context(context))
    region = region_with(first)
    request = DecryptRequest(ciphertext_blob=vector["blob"], encryption_context=context)
    with pytest.raises(InvalidCiphertextException):
        region.ask(request)


def test_key_token_vector_gives_the_backing_key_that_a_node_needs() -> None:
    """The documented token, found in a key's record, gives the backing key of the first blob."""
    vector, blob = format_vectors("key token")[0], BLOBS[0]
    assert vector["backing key"] == blob["backing key"]
    region = ContextOnMemory()
    region.context.keyring = keyring(vector)
    backing = BackingKey(vector["backing key id"], vector["token"], NOW, RotationType.INITIAL, LogIndex(2))
    record = KeyRecord(vector["key id"], vector["account"], NOW, KeyState.ENABLED, (backing,))
    region.put_key(record)
    request = DecryptRequest(ciphertext_blob=blob["blob"], encryption_context=blob["context"])
    assert region.ask(request).plaintext == blob["plaintext"]
