"""The software token: a stand-in for an HSM device, which keeps keys in files encrypted under one secret.

It is meant for simulations and for machines without a PKCS #11 module. The guarantees of `interface.py` hold only while
the process is trusted: root on the machine can read the keys.

    token.sealed              the masking keys
    keys/<name>               a custom key store's AES key
    application-keys/<name>   a crypto user's key

A key file contains its own name, so one file can't be substituted for another. For transfer to another token, a custom
key store's key is wrapped with AES key wrap (RFC 3394), and the masking keys are encrypted together with HPKE.
"""

import hmac
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap, aes_key_wrap
from msgspec import Struct

from keycluster.cluster.environment import Disk, Entropy, WrapError, WrapKeyPair
from keycluster.cluster.wire.hsm_mechanisms import ImportKey, KeyType
from keycluster.node.hsm.token.interface import (
    NONCE_BYTES,
    TRANSPORT_INFO,
    CiphertextRefused,
    KeyMissing,
    KeyNotAccepted,
    KeyOperation,
    MaskedKey,
    TokenError,
    TokenFailed,
    TokenFull,
    TokenKind,
    TokenStatus,
    Use,
    check_random_count,
)
from keycluster.node.hsm.token.masking import (
    FIRST_MASKING_KEY,
    NOT_ENABLED,
    PREMATURE,
    SOFTWARE_NAMES,
    MaskingKeyId,
    Purpose,
    Slot,
    is_premature,
    pack,
    unpack,
)
from keycluster.node.hsm.token.recovery import load_recovery_key, wrap_each
from keycluster.node.hsm.token.sealed_files import SealedFiles
from keycluster.node.hsm.token.software_applications import SoftwareApplicationKeys, unwrap_with_any

KEY_BYTES: Final = 32
KEYS_MAX: Final = 100_000
CACHED_KEYS_MAX: Final = 4_096

_TOKEN: Final = "token.sealed"  # noqa: S105  # A file name, not a secret.
_KEYS: Final = "keys"
_APPLICATION_KEYS: Final = "application-keys"


class _Content(Struct, frozen=True, array_like=True, omit_defaults=True):
    """The contents of the software token's encrypted file `token.sealed`, which holds its masking keys."""

    masking_key: bytes = b""
    application_masking_key: bytes = b""
    others: tuple[tuple[int, str, bytes], ...] = ()
    """The generation, purpose and value of each further masking key."""

    @classmethod
    def of(cls, keys: Mapping[Slot, bytes]) -> _Content:
        others = dict(keys)
        first, second = (others.pop((0, name), b"") for name in SOFTWARE_NAMES)
        return cls(first, second, tuple((*slot, key) for slot, key in sorted(others.items())))

    def by_slot(self) -> dict[Slot, bytes]:
        first = zip((0, 0), SOFTWARE_NAMES, (self.masking_key, self.application_masking_key), strict=True)
        return {(generation, name): key for generation, name, key in (*first, *self.others) if key}


class _Named(Struct, frozen=True, array_like=True):
    """The contents of a key's file: the key and its name, so that one file can't be substituted for another."""

    name: bytes
    key: bytes


_content: msgspec.msgpack.Decoder[_Content] = msgspec.msgpack.Decoder(_Content)
_named: msgspec.msgpack.Decoder[_Named] = msgspec.msgpack.Decoder(_Named)


class SoftwareToken:
    """A stand-in for an HSM device, which keeps its keys in encrypted files.

    `Token` documents the methods. File writes are serialised.
    """

    def __init__(
        self,
        folder: Path,
        *,
        secret: bytes,
        disk: Disk,
        entropy: Entropy,
        label: str = "",
        keys_max: int = KEYS_MAX,
    ) -> None:
        """Sets up the token in `folder`, which `run` opens.

        `secret` is the 32-byte key that encrypts the files. If the directory has no token yet, one is created.
        """
        self._folder = folder
        self._files = SealedFiles(secret, disk=disk, entropy=entropy)
        self._applications = SoftwareApplicationKeys(
            folder / _APPLICATION_KEYS, self._files, entropy=entropy, keys_max=keys_max
        )
        self._disk = disk
        self._entropy = entropy
        self._label = label
        self._keys_max = keys_max
        self._changing = trio.Lock()
        """The lock that serialises changes to the token.

        It is also held while unwrapping, or a key unwrapped before `zeroise` could be stored after it.
        """
        self.masking_generation = 0
        self._masking_keys: dict[Slot, bytes] = {}
        self._transport_pair: WrapKeyPair | None = None
        self._names: set[bytes] = set()
        self._cached: OrderedDict[bytes, AESGCM] = OrderedDict()
        self._trouble = "it isn't open yet"

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await self._files.run(self._open)
        self._trouble = ""
        task_status.started()
        await trio.sleep_forever()

    async def status(self) -> TokenStatus:
        return TokenStatus(
            TokenKind.SOFTWARE, self._label, "keycluster software token", "", len(self._names), self._trouble
        )

    async def random_bytes(self, count: int) -> bytes:
        check_random_count(count)
        return self._entropy.random_bytes(count)

    async def has_masking_key(self, id_: MaskingKeyId = FIRST_MASKING_KEY) -> bool:
        return id_ in self._masking_keys

    async def masking_keys(self) -> set[MaskingKeyId]:
        return {MaskingKeyId(generation, Purpose(name)) for generation, name in self._masking_keys}

    async def make_masking_key(self, id_: MaskingKeyId = FIRST_MASKING_KEY) -> None:
        async with self._changing:
            if id_ != FIRST_MASKING_KEY:
                self._unwrapping_keys(Purpose.KEY_STORES)  # A zeroised token must stay empty.
            if id_ not in self._masking_keys:
                await self._keep({**self._masking_keys, id_: self._entropy.random_bytes(KEY_BYTES)})

    async def has_unrestricted_masking_key(self) -> bool:
        return False

    async def make_transport_key(self) -> bytes:
        self._transport_pair = self._entropy.new_wrap_key_pair()
        return self._transport_pair.public

    async def wrap_masking_key(self, transport_key: bytes) -> bytes:
        self._unwrapping_keys(Purpose.KEY_STORES)
        try:
            return self._entropy.wrap(pack(self._masking_keys, SOFTWARE_NAMES), to=transport_key, info=TRANSPORT_INFO)
        except WrapError as error:
            raise KeyNotAccepted(str(error)) from None

    async def take_masking_key(self, wrapped: bytes, *, generation_max: int = 0) -> None:
        async with self._changing:
            pair, self._transport_pair = self._transport_pair, None
            if pair is None:
                raise KeyNotAccepted("the token has no transport key: generate one first")
            try:
                packed = self._entropy.unwrap(wrapped, key_pair=pair, info=TRANSPORT_INFO)
                keys = unpack(packed, SOFTWARE_NAMES, size=KEY_BYTES)
            except WrapError, ValueError:
                raise KeyNotAccepted("the masking key wasn't wrapped for this token") from None
            if is_premature(keys, generation_max):
                raise KeyNotAccepted(PREMATURE)
            if not all(hmac.compare_digest(key, self._masking_keys.get(slot, key)) for slot, key in keys.items()):
                raise KeyNotAccepted("the token has a different masking key")
            if keys.keys() - self._masking_keys.keys():
                await self._keep(self._masking_keys | keys)

    async def back_up_masking_keys(self, recovery_key: bytes) -> bytes:
        self._unwrapping_keys(Purpose.KEY_STORES)
        return wrap_each(self._masking_keys, load_recovery_key(recovery_key), SOFTWARE_NAMES)

    async def make_key(self) -> bytes:
        return aes_key_wrap(self._masking_key(Purpose.KEY_STORES), self._entropy.random_bytes(KEY_BYTES))

    async def take_key(self, name: bytes, wrapped: bytes) -> None:
        async with self._changing:
            key = unwrap_with_any(aes_key_unwrap, self._unwrapping_keys(Purpose.KEY_STORES), wrapped)
            if len(key) != KEY_BYTES:
                raise KeyNotAccepted("this is not an AES-256 key")
            if name in self._names:
                return
            if len(self._names) >= self._keys_max:
                raise TokenFull(f"the token has reached its limit of {self._keys_max:,} keys")
            await self._files.run(partial(self._files.write, self._path(name), _Named(name, key)))
            self._names.add(name)

    async def delete_key(self, name: bytes) -> None:
        async with self._changing:
            self._names.discard(name)
            self._cached.pop(name, None)
            await self._files.run(partial(self._disk.remove, self._path(name)))

    async def keys(self) -> Sequence[bytes]:
        return sorted(self._names)

    async def use(self, uses: Sequence[Use]) -> Sequence[bytes | TokenError]:
        missing = {use.key for use in uses if use.key in self._names and use.key not in self._cached}
        ciphers = await self._files.run(partial(self._load, missing)) if missing else {}
        answers = [self._use(use, ciphers) for use in uses]
        for name, cipher in ciphers.items():
            if name in self._names:  # The key may have been deleted during the load.
                self._cached[name] = cipher
        while len(self._cached) > CACHED_KEYS_MAX:
            self._cached.popitem(last=False)
        return answers

    async def make_application_key(self, key_type: KeyType) -> MaskedKey:
        return await self._applications.make(key_type, self._masking_key(Purpose.of(key_type)))

    async def import_key(self) -> ImportKey:
        return await self._applications.import_key()

    async def mask_imported_key(self, key_type: KeyType, wrapped: bytes, public_key: bytes) -> MaskedKey:
        return await self._applications.mask_imported(
            key_type, wrapped=wrapped, public_key=public_key, masking_key=self._masking_key(Purpose.of(key_type))
        )

    async def take_application_key(self, name: bytes, key: MaskedKey) -> None:
        await self._applications.take(name, key, partial(self._unwrapping_keys, Purpose.of(key.key_type)))

    async def delete_application_key(self, name: bytes) -> None:
        await self._applications.delete(name)

    async def application_keys(self) -> Sequence[bytes]:
        return sorted(self._applications.names)

    async def operate(self, operations: Sequence[KeyOperation]) -> Sequence[bytes | TokenError]:
        return await self._applications.operate(operations)

    async def zeroise(self) -> None:
        async with self._changing:
            self._names.clear()
            self._cached.clear()
            self._transport_pair = None
            await self._keep({})
            await self._files.run(partial(self._files.remove_all, self._folder / _KEYS))
            await self._applications.zeroise()

    # Encryption and decryption.

    def _use(self, use: Use, loaded: Mapping[bytes, AESGCM]) -> bytes | TokenError:
        cipher = self._cached.get(use.key)
        if cipher is not None:
            self._cached.move_to_end(use.key)
        else:
            cipher = loaded.get(use.key)
        if cipher is None or use.key not in self._names:
            return KeyMissing(f"the token has no key {use.key.hex()}")
        if use.encrypts:
            nonce = self._entropy.random_bytes(NONCE_BYTES)
            return nonce + cipher.encrypt(nonce, use.content, use.aad)
        try:
            return cipher.decrypt(use.content[:NONCE_BYTES], use.content[NONCE_BYTES:], use.aad)
        except InvalidTag, ValueError:  # ValueError: too short to contain a nonce.
            return CiphertextRefused("the ciphertext doesn't verify")

    def _load(self, names: Iterable[bytes]) -> dict[bytes, AESGCM]:
        ciphers = {}
        for name in names:
            content = self._files.read(self._path(name))
            if content is None:  # Deleted concurrently.
                continue
            named = _named.decode(content)
            if named.name != name:
                raise TokenFailed(f"the file of key {name.hex()} contains a different key")
            ciphers[name] = AESGCM(named.key)
        return ciphers

    def _masking_key(self, purpose: Purpose) -> bytes:
        """Returns the current masking key for `purpose` (such as HMAC), which wraps new keys for replication."""
        key = self._masking_keys.get((self.masking_generation, purpose))
        if key is None:
            raise TokenFailed(NOT_ENABLED[purpose])
        return key

    def _unwrapping_keys(self, purpose: Purpose) -> list[bytes]:
        """Returns the current and all earlier masking keys for this purpose, newest first.

        Raises `TokenFailed` if there is none.
        """
        keys = [key for (_, name), key in sorted(self._masking_keys.items(), reverse=True) if name == purpose]
        if not keys:
            raise TokenFailed(NOT_ENABLED[purpose])
        return keys

    # Files.

    def _open(self) -> None:
        self._disk.make_folder(self._folder / _KEYS)
        content = self._files.read(self._folder / _TOKEN)
        if content is not None:
            self._masking_keys = _content.decode(content).by_slot()
        self._names = self._files.key_names(self._folder / _KEYS)
        self._applications.open()

    async def _keep(self, masking_keys: dict[Slot, bytes]) -> None:
        await self._files.run(partial(self._files.write, self._folder / _TOKEN, _Content.of(masking_keys)))
        self._masking_keys = masking_keys

    def _path(self, name: bytes) -> Path:
        return self._folder / _KEYS / name.hex()
