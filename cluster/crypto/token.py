"""Sealed secrets: the only form in which secrets enter the log, the disk and the network (security.md, 2).

A key token seals a backing key; access keys, join tokens and certificate authorities have sealed secrets too. All are
encrypted with AES-256-GCM under a purpose key (`hierarchy.py`) and have one layout:

    version 1 byte (1) ‖ generation u32 ‖ nonce 12 ‖ ciphertext ‖ tag 16              (big-endian)

The owner of a secret is not stored in it, but bound to it as additional data. Opening takes the owner's fields from the
record in which the secret was found. So a secret moved to another record, region, purpose or generation doesn't open.

Nonces are random and come from the proposer. NIST SP 800-38D, 8.3 allows 2^32 seals under one key. A generation is
active for 90 days at most, which permits 550 seals a second for each purpose.

docs/internals/formats.md, "Key token", has the layouts byte by byte and the test vectors.
"""

import struct
from dataclasses import dataclass

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keycluster.cluster.crypto.hierarchy import Keyring, Purpose
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.types import AccountId, KeyId

FORMAT_VERSION = 1
NONCE_BYTES = 12
TAG_BYTES = 16
BACKING_KEY_BYTES = 32
BACKING_KEY_ID_BYTES = 16
SECRET_BYTES_MAX = 16_384  # Generous: a CA's private key has 150 bytes, and a secret access key has 40.

_HEADER = struct.Struct(">BI")  # Format version, generation.
_OVERHEAD = _HEADER.size + NONCE_BYTES + TAG_BYTES


class TokenInvalid(Exception):
    """A sealed secret is malformed, or belongs to another record. The error doesn't say which."""

    def __init__(self) -> None:
        super().__init__("a sealed secret doesn't open where it was found")


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenMeta:
    """The fields of a key's record that its tokens are bound to. Region and generation are bound as well."""

    account: AccountId
    key_id: KeyId
    backing_key_id: bytes
    spec: str
    usage: str
    origin: str


def seal_backing_key(keyring: Keyring, generation: int, backing: bytes, *, meta: TokenMeta, nonce: bytes) -> bytes:
    """Seals a backing key into a key token. `nonce` is 12 fresh random bytes, used for nothing else.

    Raises `GenerationUnknown` if this node doesn't hold `generation`.
    """
    if not is_token_length(_OVERHEAD + len(backing), meta.spec):
        raise ValueError(f"no backing key of {meta.spec} has {len(backing)} bytes")
    header = _HEADER.pack(FORMAT_VERSION, generation)
    key = keyring.purpose_key(generation, Purpose.TOKEN)
    return _seal(key, header, backing, _token_bound_to(keyring.region, generation, meta), nonce)


def open_backing_key(keyring: Keyring, token: bytes, meta: TokenMeta) -> bytes:
    """Opens a key token and returns the backing key: a secret key, or a private one as PKCS #8.

    Raises `TokenInvalid`, or `GenerationUnknown` if this node doesn't hold the generation that the token names.
    """
    if not is_token_length(len(token), meta.spec):
        raise TokenInvalid
    generation = generation_of(token)
    key = keyring.purpose_key(generation, Purpose.TOKEN)
    return _open(key, token, _token_bound_to(keyring.region, generation, meta))


def is_token_length(length: int, spec: str) -> bool:
    """Whether `length` is a valid size for the key token of a key with this spec."""
    return spec in KEY_SPECS and length - _OVERHEAD in KEY_SPECS[spec].material_bytes


def seal_secret(
    keyring: Keyring, generation: int, purpose: Purpose, *, secret: bytes, owner: bytes, nonce: bytes
) -> bytes:
    """Seals `secret`, at most 16 KiB, for `purpose` and binds it to `owner`, the id of the record that stores it.

    The result reveals the secret's length. `nonce` is 12 fresh random bytes, used for nothing else. Raises
    `GenerationUnknown` if this node doesn't hold `generation`.
    """
    if len(secret) > SECRET_BYTES_MAX:
        raise ValueError(f"a secret has at most {SECRET_BYTES_MAX} bytes, not {len(secret)}")
    header = _HEADER.pack(FORMAT_VERSION, generation)
    key = keyring.purpose_key(generation, purpose)
    return _seal(key, header, secret, _secret_bound_to(keyring.region, generation, purpose, owner), nonce)


def open_secret(keyring: Keyring, purpose: Purpose, sealed: bytes, *, owner: bytes) -> bytes:
    """Opens a sealed secret.

    Raises `TokenInvalid`, or `GenerationUnknown` if this node doesn't hold the generation that the secret names.
    """
    if not _OVERHEAD <= len(sealed) <= _OVERHEAD + SECRET_BYTES_MAX:
        raise TokenInvalid
    generation = generation_of(sealed)
    key = keyring.purpose_key(generation, purpose)
    return _open(key, sealed, _secret_bound_to(keyring.region, generation, purpose, owner))


def generation_of(sealed: bytes) -> int:
    """Returns the generation in a sealed secret's header, without authenticating it. Raises `TokenInvalid`."""
    if len(sealed) < _OVERHEAD:
        raise TokenInvalid
    version, generation = _HEADER.unpack_from(sealed)
    if version != FORMAT_VERSION:
        raise TokenInvalid
    return int(generation)


def _seal(key: bytes, header: bytes, secret: bytes, bound_to: bytes, nonce: bytes) -> bytes:
    if len(nonce) != NONCE_BYTES:
        raise ValueError(f"a nonce has {NONCE_BYTES} bytes, not {len(nonce)}")
    return header + nonce + AESGCM(key).encrypt(nonce, secret, bound_to)


def _open(key: bytes, sealed: bytes, bound_to: bytes) -> bytes:
    nonce_end = _HEADER.size + NONCE_BYTES
    try:
        return AESGCM(key).decrypt(sealed[_HEADER.size : nonce_end], sealed[nonce_end:], bound_to)
    except InvalidTag:
        raise TokenInvalid from None


def _token_bound_to(region: str, generation: int, meta: TokenMeta) -> bytes:
    """Additional data of a key token: format version, purpose, region, account, key id, backing key id, spec, usage,
    origin, generation."""
    if len(meta.backing_key_id) != BACKING_KEY_ID_BYTES:
        raise ValueError(f"a backing key's id has {BACKING_KEY_ID_BYTES} bytes, not {len(meta.backing_key_id)}")
    return b"".join(
        (
            bytes((FORMAT_VERSION,)),
            _prefixed(Purpose.TOKEN.value.encode()),
            _prefixed(region.encode()),
            _prefixed(meta.account.encode()),
            _prefixed(meta.key_id.encode()),
            meta.backing_key_id,
            _prefixed(meta.spec.encode()),
            _prefixed(meta.usage.encode()),
            _prefixed(meta.origin.encode()),
            struct.pack(">I", generation),
        )
    )


def _secret_bound_to(region: str, generation: int, purpose: Purpose, owner: bytes) -> bytes:
    """Additional data of any other secret: format version, purpose, region, owner, generation."""
    return b"".join(
        (
            bytes((FORMAT_VERSION,)),
            _prefixed(purpose.value.encode()),
            _prefixed(region.encode()),
            _prefixed(owner),
            struct.pack(">I", generation),
        )
    )


def _prefixed(part: bytes) -> bytes:
    return struct.pack(">H", len(part)) + part
