"""Stores a node's own secrets in one file, encrypted under its seal (security.md, 1).

`node.sealed` in the data directory holds the node's TLS keys, the key pair that domain keys are wrapped to, and every
domain key generation that the node has accepted. Without the seal nothing that is encrypted on the disk can be read.

    magic 8 ‖ seal kind u8 ‖ passphrase salt 16 (zeros with a key file) ‖ file salt 32 ‖ ciphertext ‖ tag 16

    seal secret = the key file's 32 bytes, or Argon2id of the passphrase and its salt, 32 bytes
    file key    = HKDF-SHA-256(seal secret, salt = file salt, info = b"keycluster/node-sealed/1")
    ciphertext  = AES-256-GCM under the file key, nonce zero, AAD = all preceding bytes

With several seals, or any but a key file or a passphrase, the seal secret is random and the kind is SLOTS. The file
salt is then followed by length u32 ‖ slots, which hold that secret encrypted under each seal (slots.py).

The nonce may be fixed, because each write draws a fresh file salt, so a file key encrypts only once. The file is
always replaced as a whole. A wrong seal, a file under another node's seal and a changed byte give the same error.
"""

import struct
import threading
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Annotated, override

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta, Struct

from keycluster.cluster.crypto.hierarchy import GENERATION_BYTES, GENERATION_MAX, Generations, Keyring
from keycluster.cluster.environment import Disk, Entropy, TlsIdentity, WrapError, WrapKeyPair
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import FIRST, KNOWN, Since, encode
from keycluster.node.common.seals.volatile import is_volatile

SEALED_NAME = "node.sealed"
PENDING_NAME = "join.sealed"
"""A sealed file with the keys of a node that has asked to join and has no response yet (joining.py)."""
RESEALED_NAME = "node.resealed"
"""A copy of `node.sealed` under the new seal. It exists only during a change of seal (seals/change.py)."""
SEALED_BYTES_MAX = 1_048_576  # Far more than a node needs: keys, four certificates and contacts take a few KiB.

MAGIC = b"KCSEAL\x00\x01"
FILE_INFO = b"keycluster/node-sealed/1"
WRAP_LABEL = b"keycluster/wrap/1"

SEAL_BYTES = 32
PASSPHRASE_SALT_BYTES = 16
FILE_SALT_BYTES = 32
FIXED_NONCE = bytes(12)
TAG_BYTES = 16
_HEADER = struct.Struct(f">8sB{PASSPHRASE_SALT_BYTES}s{FILE_SALT_BYTES}s")
_SLOTS_LENGTH = struct.Struct(">I")

PASSPHRASE_BYTES_MIN = 12
PASSPHRASE_BYTES_MAX = 1_024

# RFC 9106, section 4, the second recommended option: 64 MiB of memory, 3 passes, 4 lanes, a 128-bit salt. The values
# are fixed and not read from the file. Otherwise an attacker who can write to the disk could choose how much memory
# start-up takes.
ARGON2_MEMORY_KIB = 64 * 1024
ARGON2_ITERATIONS = 3
ARGON2_LANES = 4
"""The second recommended option of RFC 9106, section 4. The parameters aren't read from the disk, so an attacker who
can write there can't make a starting node exhaust its memory."""
ARGON2_LOCK = threading.Lock()
"""Serialises Argon2. OpenSSL computes the lanes in threads whose number is set for the whole process, and two
concurrent computations run out of memory or hang (seen with `cryptography` 50)."""


class SealError(Exception):
    """The seal is missing or invalid, or doesn't open this node's file. The message is one line for the operator."""


class SealedFileUnreadable(SealError):
    """Reading a sealed file failed, which says nothing about the passphrase or key."""


class SealUnavailable(SealError):
    """The seal's device or service failed, and a later attempt may succeed."""


class SealTag(IntEnum):
    """The kind of a seal, as the sealed file encodes it."""

    KEY_FILE = 1
    PASSPHRASE = 2
    SLOTS = 3


@dataclass(frozen=True, slots=True, repr=False)
class Seal:
    """An opened seal: the secret with which a node's sealed files are decrypted and encrypted."""

    tag: SealTag
    secret: bytes
    """32 bytes: the key file's content, the Argon2id hash of the passphrase, or the secret in the slots."""
    passphrase_salt: bytes = bytes(PASSPHRASE_SALT_BYTES)
    slots: bytes = b""
    """The encoded slots. Each write copies them, so a running node needs none of its seals."""


class Contact(Struct, frozen=True, array_like=True):
    """A member's address and key from the join response, which a new node uses until it has received the log."""

    node: NodeId
    identity_key: bytes  # SubjectPublicKeyInfo, DER.
    peer_address: str


_CERTIFICATES = (
    "peer_certificate",
    "native_certificate",
    "peer_ca",
    "client_ca",
    "peer_links",
    "client_links",
    "former_peer_cas",
)

GenerationKey = Annotated[bytes, Meta(min_length=GENERATION_BYTES, max_length=GENERATION_BYTES)]
GenerationNumber = Annotated[int, Meta(ge=1, le=GENERATION_MAX)]


class NodeSecrets(Struct, frozen=True, array_like=True):
    """The content of `node.sealed`. TLS keys are PKCS #8, certificates X.509, both DER."""

    region: str
    node: NodeId
    peer_key: bytes
    native_key: bytes
    wrap_private: bytes
    wrap_public: bytes
    generations: tuple[tuple[GenerationNumber, GenerationKey], ...]  # Ascending, each number once.
    peer_certificate: bytes
    native_certificate: bytes
    peer_ca: bytes
    client_ca: bytes
    contacts: tuple[Contact, ...]
    version: Annotated[int, Since(2)] = FIRST  # The newest version of any data in the node's data directory.
    hybrid_private: Annotated[bytes, Since(2)] = b""  # Newer domain keys are wrapped to this key pair.
    hybrid_public: Annotated[bytes, Since(2)] = b""  # Both are empty until the pair is generated.
    peer_links: Annotated[tuple[bytes, ...], Since(2)] = ()  # Link certificates from `peer_ca` to the CAs it replaced.
    client_links: Annotated[tuple[bytes, ...], Since(2)] = ()
    # Replaced CAs whose certificates members that were offline may still have.
    former_peer_cas: Annotated[tuple[bytes, ...], Since(2)] = ()

    @override
    def __repr__(self) -> str:
        numbers = [number for number, _ in self.generations]
        return f"NodeSecrets(region={self.region!r}, node={self.node!r}, generations={numbers})"

    @property
    def peer_identity(self) -> TlsIdentity:
        return TlsIdentity(certificate=self.peer_certificate, private_key=self.peer_key, chain=self.peer_links)

    @property
    def peer_cas(self) -> tuple[bytes, ...]:
        """All CAs from which this node accepts peer certificates: the current one and replaced ones."""
        return (self.peer_ca, *self.former_peer_cas)

    @property
    def native_identity(self) -> TlsIdentity:
        chain = self.client_links or (self.client_ca,)
        return TlsIdentity(certificate=self.native_certificate, private_key=self.native_key, chain=chain)

    def certificates(self) -> dict[str, bytes | tuple[bytes, ...]]:
        """Returns the fields that a certificate renewal changes, by name."""
        return {name: getattr(self, name) for name in _CERTIFICATES}

    def keyring(self) -> Keyring:
        """Returns a keyring with all of this node's domain key generations. It encrypts under the newest one."""
        return Keyring(self.region, dict(self.generations), self.generations[-1][0])

    def with_generation(self, number: int, key: bytes) -> NodeSecrets:
        """Returns these secrets with one more generation. Write them to disk before the generation is used.

        Raises `SealError` if the node already has another key under that number: a generation never changes.
        """
        held = dict(self.generations)
        if held.setdefault(number, key) != key:
            raise SealError(f"domain key generation {number} is held already, with another key")
        return msgspec.structs.replace(self, generations=tuple(sorted(held.items())))


_decoder: msgspec.msgpack.Decoder[NodeSecrets] = msgspec.msgpack.Decoder(NodeSecrets)


def wrap_info(region: str, generation: int, node: NodeId) -> bytes:
    """Builds HPKE's `info`, which binds a wrapped key to region, generation and node (security.md, 1).

    Each string is length-prefixed, so no two bindings have the same encoding.
    """
    place, name = region.encode(), node.encode()
    return WRAP_LABEL + struct.pack(f">H{len(place)}sIH{len(name)}s", len(place), place, generation, len(name), name)


def accept_generation(
    secrets: NodeSecrets, number: int, wrapped: bytes, *, key_pair: WrapKeyPair, entropy: Entropy
) -> NodeSecrets:
    """Adds a wrapped generation to the secrets. Raises as `unwrap_generation` and `with_generation` do."""
    return secrets.with_generation(
        number, unwrap_generation(secrets, number, wrapped, key_pair=key_pair, entropy=entropy)
    )


def unwrap_generation(
    secrets: NodeSecrets, number: int, wrapped: bytes, *, key_pair: WrapKeyPair, entropy: Entropy
) -> bytes:
    """Unwraps a domain key that was wrapped to this node's `key_pair`. Raises `SealError`.

    HPKE doesn't authenticate the sender. So call this only for a wrap from the authenticated join, from a member's
    stream, or from a row whose MAC verified under a generation that the node already has.
    """
    info = wrap_info(secrets.region, number, secrets.node)
    try:
        key = entropy.unwrap(wrapped, key_pair=key_pair, info=info)
    except WrapError:
        raise SealError(f"the wrap of domain key generation {number} is not for this node") from None
    if len(key) != GENERATION_BYTES:
        raise SealError(f"the wrap of domain key generation {number} holds no domain key")
    return key


def create_key_file(path: Path, *, data: Path, disk: Disk, entropy: Entropy) -> None:
    """Durably creates a key file of 32 random bytes with mode 0600, unless the file exists. Raises `SealError`.

    Rejects a path inside the data directory `data`: anyone who stole the directory would have the seal too.
    """
    refuse_inside(path, data)
    is_there = disk.read(path) is not None
    if not is_there:
        refuse_key_file_place(path, data=data)
    try:
        disk.make_folder(path.parent)  # If the file already exists, this makes sure that it is durable.
        if not is_there:
            disk.replace(path, entropy.random_bytes(SEAL_BYTES))
    except OSError as error:
        raise SealError(f"{path}: the seal's key file can't be created: {error.strerror}") from None


def refuse_key_file_place(path: Path, *, data: Path) -> None:
    """Raises `SealError` if a key file must not be generated at `path`."""
    refuse_inside(path, data)
    if is_volatile(path, data=data):
        raise SealError(f"{path} is in memory (tmpfs), so a key generated there would be lost: use a durable path")


def open_key_file(path: Path, *, data: Path, disk: Disk) -> Seal:
    """Reads the seal from a key file. Raises `SealError`."""
    refuse_inside(path, data)
    try:
        secret = disk.read(path)
    except OSError as error:
        raise SealError(f"{path}: the seal's key file can't be read: {error.strerror}") from None
    if secret is None:
        raise SealError(f"{path}: the seal's key file is missing; without it this node's data can't be decrypted")
    if len(secret) != SEAL_BYTES:
        raise SealError(f"{path}: not a seal: a key file must have {SEAL_BYTES} bytes")
    return Seal(SealTag.KEY_FILE, secret)


def new_passphrase_seal(passphrase: bytes, *, entropy: Entropy) -> Seal:
    """Derives a seal with a new salt, in about 0.1 s and 64 MiB. Raises `SealError` for a bad passphrase length."""
    if not PASSPHRASE_BYTES_MIN <= len(passphrase) <= PASSPHRASE_BYTES_MAX:
        raise SealError(f"a passphrase must have {PASSPHRASE_BYTES_MIN} to {PASSPHRASE_BYTES_MAX} bytes")
    return _passphrase_seal(passphrase, entropy.random_bytes(PASSPHRASE_SALT_BYTES))


def open_passphrase_seal(passphrase: bytes, *, data: Path, disk: Disk, name: str = SEALED_NAME) -> Seal:
    """Derives the seal for the sealed file `name` in `data`. This doesn't check that the passphrase is right.

    Raises `SealError` if there is no such file, or if it was sealed with a key file.
    """
    tag, salt, _ = _parse_header(read_sealed(data, disk, name))
    if tag is not SealTag.PASSPHRASE:
        raise SealError(f"{data / name} was sealed with a key file, not with a passphrase")
    if len(passphrase) > PASSPHRASE_BYTES_MAX:
        raise SealError(f"a passphrase must have {PASSPHRASE_BYTES_MIN} to {PASSPHRASE_BYTES_MAX} bytes")
    return _passphrase_seal(passphrase, salt)


def passphrase_seal_for(sealed: bytes, passphrase: bytes) -> Seal:
    """Derives the seal with the salt in a sealed file's header. This doesn't check that the passphrase is right."""
    return _passphrase_seal(passphrase, _parse_header(sealed)[1])


def write_secrets(secrets: NodeSecrets, seal: Seal, *, data: Path, disk: Disk, entropy: Entropy) -> None:
    """Seals `secrets` into the data directory. The file is replaced atomically and durably. Blocking."""
    disk.replace(data / SEALED_NAME, seal_bytes(encode(secrets), seal, entropy=entropy))


class SealedContent:
    """A running node's sealed file, whose seal can be changed without the old one. All methods block."""

    def __init__(self, content: bytes, seal: Seal, *, data: Path, disk: Disk, entropy: Entropy) -> None:
        self._content = content
        self._seal = seal
        self._next_seal: Seal | None = None
        """The seal of `node.resealed`, while that file may exist."""
        self._data = data
        self._disk = disk
        self._entropy = entropy
        self._writing = threading.Lock()  # The log and a snapshot may be stored concurrently.

    @property
    def seal(self) -> Seal:
        return self._seal

    def begin_change(self, seal: Seal) -> None:
        """Writes `node.resealed` under `seal`. Raises `SealError` or `OSError`."""
        with self._writing:
            if seal == self._seal:
                raise SealError("the new key file has the same key as the old one: name a file that doesn't exist yet")
            self._disk.remove(self._data / RESEALED_NAME)
            self._next_seal = seal
            self._disk.append(self._data / RESEALED_NAME, 0, seal_bytes(self._content, seal, entropy=self._entropy))

    def finish_change(self) -> None:
        """Makes the seal from `begin_change` the only one."""
        with self._writing:
            self._seal = self._next_seal or self._seal
            self._disk.rename(self._data / RESEALED_NAME, self._data / SEALED_NAME)
            self._next_seal = None

    def abandon_change(self) -> None:
        with self._writing:
            self._disk.remove(self._data / RESEALED_NAME)
            self._next_seal = None

    def _store(self, content: bytes) -> None:
        """During a change it writes both files: a start may keep either, and must not lose a new domain key."""
        for name, seal in ((RESEALED_NAME, self._next_seal), (SEALED_NAME, self._seal)):
            if seal is not None:
                self._disk.replace(self._data / name, seal_bytes(content, seal, entropy=self._entropy))
        self._content = content


class SealedFile(SealedContent):
    """Updates `node.sealed` while the node runs: its domain keys, certificates and data version.

    The file records the version of the node's data, so that no older release starts on it. An older release would treat
    log entries that it doesn't know as rejected commands, and continue with a wrong state.
    """

    def __init__(self, secrets: NodeSecrets, seal: Seal, *, data: Path, disk: Disk, entropy: Entropy) -> None:
        """`secrets` must be the file's current content."""
        super().__init__(encode(secrets), seal, data=data, disk=disk, entropy=entropy)
        self._secrets = secrets

    @property
    def secrets(self) -> NodeSecrets:
        """The secrets that are durable in the file."""
        return self._secrets

    def keep_generations(self, generations: Generations) -> None:
        """Replaces the file's domain keys with exactly these. Blocking."""
        with self._writing:
            self._write(msgspec.structs.replace(self._secrets, generations=generations))

    def keep_certificates(self, renewed: NodeSecrets) -> None:
        """Stores the certificates of `renewed`, and ignores its other fields. Blocking."""
        with self._writing:
            self._write(msgspec.structs.replace(self._secrets, **renewed.certificates()))

    def rise_to(self, version: int) -> None:
        """Records that the node's data is in region version `version`, unless that or a later one is recorded. Call it
        before storing any data in that version's format. Blocking."""
        with self._writing:
            if version > self._secrets.version:
                self._write(msgspec.structs.replace(self._secrets, version=version))

    def hybrid_key(self) -> bytes:
        """Returns the public key of the node's hybrid (ML-KEM and X25519) key pair, which the first call generates.
        Blocking."""
        with self._writing:
            if not self._secrets.hybrid_public:
                pair = self._entropy.new_wrap_key_pair(hybrid=True)
                changes = {"hybrid_private": pair.private, "hybrid_public": pair.public}
                self._write(msgspec.structs.replace(self._secrets, **changes))
            return self._secrets.hybrid_public

    def _write(self, secrets: NodeSecrets) -> None:
        self._store(encode(secrets))
        self._secrets = secrets


def open_secrets(seal: Seal, *, region: str, node: NodeId, data: Path, disk: Disk) -> NodeSecrets:
    """Reads and decrypts the secrets in the data directory. Blocking.

    Raises `SealError` if they are missing, belong to another node, or can't be decrypted with `seal`.
    """
    secrets = parse_secrets(open_bytes(read_sealed(data, disk), seal))
    if (secrets.region, secrets.node) != (region, node):
        raise SealError(
            f"{data} belongs to node {secrets.node!r} of region {secrets.region!r}, but the configuration says "
            f"{node!r} of {region!r}"
        )
    return secrets


def seal_bytes(content: bytes, seal: Seal, *, entropy: Entropy) -> bytes:
    """Encrypts `content` as a sealed file."""
    header = _HEADER.pack(MAGIC, seal.tag, seal.passphrase_salt, entropy.random_bytes(FILE_SALT_BYTES))
    if seal.tag is SealTag.SLOTS:
        header += _SLOTS_LENGTH.pack(len(seal.slots)) + seal.slots
    return header + AESGCM(_file_key(seal, header)).encrypt(FIXED_NONCE, content, header)


def open_bytes(sealed: bytes, seal: Seal) -> bytes:
    """Decrypts a sealed file. Raises the same `SealError` whatever is wrong."""
    tag, salt, header = _parse_header(sealed)
    if tag is not seal.tag or salt != seal.passphrase_salt:
        raise _does_not_open()
    try:
        return AESGCM(_file_key(seal, header)).decrypt(FIXED_NONCE, sealed[len(header) :], header)
    except InvalidTag:
        raise _does_not_open() from None


def header_of(sealed: bytes) -> tuple[SealTag, bytes]:
    """Returns a sealed file's kind and encoded slots, which aren't authenticated yet. Raises `SealError`."""
    tag, _, header = _parse_header(sealed)
    return tag, header[_HEADER.size + _SLOTS_LENGTH.size :]


def parse_secrets(content: bytes) -> NodeSecrets:
    """Decodes secrets. Raises `SealError`.

    The content was authenticated before, so a failure means that another version of the program wrote it.
    """
    try:
        secrets = _decoder.decode(content)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise SealError(f"{SEALED_NAME} was written by another version of keycluster") from None
    if secrets.version > KNOWN.newest:
        raise SealError(
            f"this node's data is in version {secrets.version}, which this release doesn't know: install a newer one"
        )
    numbers = [number for number, _ in secrets.generations]
    if not numbers or numbers != sorted(set(numbers)) or encode(secrets) != content:
        raise SealError(f"{SEALED_NAME} was written by another version of keycluster")
    return secrets


def refuse_inside(path: Path, data: Path) -> None:
    """Raises `SealError` if `path` is inside the data directory, after resolving symbolic links."""
    if path.resolve().is_relative_to(data.resolve()):
        raise SealError(f"{path}: the seal's key file is inside the data directory, and would be stolen with it")


def _passphrase_seal(passphrase: bytes, salt: bytes) -> Seal:
    derivation = Argon2id(
        salt=salt, length=SEAL_BYTES, iterations=ARGON2_ITERATIONS, lanes=ARGON2_LANES, memory_cost=ARGON2_MEMORY_KIB
    )
    with ARGON2_LOCK:
        return Seal(SealTag.PASSPHRASE, derivation.derive(passphrase), salt)


def _file_key(seal: Seal, header: bytes) -> bytes:
    file_salt = header[_HEADER.size - FILE_SALT_BYTES : _HEADER.size]
    return HKDF(algorithm=SHA256(), length=32, salt=file_salt, info=FILE_INFO).derive(seal.secret)


def read_sealed(data: Path, disk: Disk, name: str = SEALED_NAME) -> bytes:
    """Reads a sealed file's bytes. Raises `SealError` if it is missing, unreadable or too large."""
    path = data / name
    try:
        if disk.size(path) > SEALED_BYTES_MAX:
            raise _does_not_open()
        sealed = disk.read(path)
    except OSError as error:
        raise SealedFileUnreadable(f"{path}: {error.strerror}") from None
    if sealed is None:
        raise SealError(f"{data} holds no node: create a region with `keycluster region init` or join one")
    return sealed


def _parse_header(sealed: bytes) -> tuple[SealTag, bytes, bytes]:
    if len(sealed) < _HEADER.size + TAG_BYTES:
        raise _does_not_open()
    magic, tag, salt, _ = _HEADER.unpack_from(sealed)
    if magic != MAGIC or tag not in set(SealTag):
        raise _does_not_open()
    if tag != SealTag.PASSPHRASE and any(salt):
        raise _does_not_open()
    length = _HEADER.size
    if tag == SealTag.SLOTS:
        length += _SLOTS_LENGTH.size + _SLOTS_LENGTH.unpack_from(sealed, _HEADER.size)[0]
        if len(sealed) < length + TAG_BYTES:
            raise _does_not_open()
    return SealTag(tag), salt, sealed[:length]


def _does_not_open() -> SealError:
    return SealError(f"the seal does not open {SEALED_NAME}: wrong key file or passphrase, or the file was altered")
