"""Stores application keys for the software token, caches them, and uses them in threads.

For replication, a key is *masked*: its type and material are wrapped under a key that all the cluster's tokens share,
using AES key wrap with padding (RFC 5649).
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.keywrap import (
    InvalidUnwrap,
    aes_key_unwrap_with_padding,
    aes_key_wrap_with_padding,
)
from msgspec import Struct

from keycluster.cluster.environment import Entropy
from keycluster.cluster.wire.hsm_mechanisms import ImportKey, KeyType
from keycluster.node.hsm.token import software_keys
from keycluster.node.hsm.token.interface import (
    NO_IMPORT_KEY,
    KeyNotAccepted,
    KeyOperation,
    MaskedKey,
    TokenError,
    TokenFailed,
    TokenFull,
)
from keycluster.node.hsm.token.sealed_files import SealedFiles
from keycluster.node.hsm.token.software_keys import IMPORT_HASH, IMPORT_KEY_TYPE, LoadedKey

CACHED_KEYS_MAX: Final = 4_096
OPERATION_THREADS: Final = 4
INLINE_OPERATIONS_MAX: Final = 16
"""Up to this many symmetric or P-256 operations run on the event loop. Each is faster than a switch to a thread."""


class _KeyFile(Struct, frozen=True, array_like=True):
    name: bytes
    key_type: KeyType
    material: bytes


_key_file: msgspec.msgpack.Decoder[_KeyFile] = msgspec.msgpack.Decoder(_KeyFile)


class SoftwareApplicationKeys:
    """The part of `SoftwareToken` that stores and uses application keys.

    `SoftwareToken` itself holds the masking key for these keys.
    """

    def __init__(self, folder: Path, files: SealedFiles, *, entropy: Entropy, keys_max: int) -> None:
        self.names: set[bytes] = set()
        self._folder = folder
        self._files = files
        self._entropy = entropy
        self._keys_max = keys_max
        self._writing = trio.Lock()
        self._deletions = 0
        self._cached: OrderedDict[bytes, tuple[KeyType, LoadedKey]] = OrderedDict()
        self._import_key: rsa.RSAPrivateKey | None = None
        self._making_import_key = trio.Lock()
        # Separate from each other and from the disk's threads, so that slow work delays nothing else.
        self._rsa_generation = trio.CapacityLimiter(1)
        self._operations = trio.CapacityLimiter(OPERATION_THREADS)

    def open(self) -> None:
        """Reads the names of the stored keys from the disk. Blocking."""
        self.names = self._files.key_names(self._folder)

    async def make(self, key_type: KeyType, masking_key: bytes) -> MaskedKey:
        return _mask(key_type, await self._new_material(key_type), masking_key)

    async def _new_material(self, key_type: KeyType) -> bytes:
        generate = partial(software_keys.new_material, key_type, self._entropy)
        return await _in_thread(generate, self._rsa_generation) if key_type.is_rsa else generate()

    async def import_key(self) -> ImportKey:
        async with self._making_import_key:
            if self._import_key is None:
                key = software_keys.load_key(IMPORT_KEY_TYPE, await self._new_material(IMPORT_KEY_TYPE))
                assert isinstance(key, rsa.RSAPrivateKey)
                self._import_key = key
            return ImportKey(software_keys.public_key_of(self._import_key), IMPORT_HASH)

    async def mask_imported(
        self, key_type: KeyType, *, wrapped: bytes, public_key: bytes, masking_key: bytes
    ) -> MaskedKey:
        import_key = self._import_key
        if import_key is None:
            raise KeyNotAccepted(NO_IMPORT_KEY)

        def rewrap() -> MaskedKey:
            material = software_keys.unwrap_import(import_key, wrapped)
            return _mask(key_type, software_keys.checked_material(key_type, material, public_key), masking_key)

        return await _in_thread(rewrap, self._operations)

    async def take(self, name: bytes, key: MaskedKey, masking_keys: Callable[[], Sequence[bytes]]) -> None:
        """Unwraps a crypto user's key and stores it as `name`, unless that name exists.

        The callback `masking_keys` returns the unwrapping keys, and runs under the write lock. So if the token is
        erased concurrently (`zeroise`), the import fails instead of leaving a key behind.
        """
        async with self._writing:
            if name in self.names:
                return
            material = _unmask(key, masking_keys())
            if len(self.names) >= self._keys_max:
                raise TokenFull(f"the token has reached its limit of {self._keys_max:,} application keys")
            await self._files.run(partial(self._write, _KeyFile(name, key.key_type, material)))
            self.names.add(name)

    async def delete(self, name: bytes) -> None:
        async with self._writing:
            self.names.discard(name)
            self._cached.pop(name, None)
            self._deletions += 1
            await self._files.run(partial(self._remove, name))

    async def zeroise(self) -> None:
        async with self._writing:
            self.names.clear()
            self._cached.clear()
            self._deletions += 1
            self._import_key = None
            await self._files.run(partial(self._files.remove_all, self._folder))

    async def operate(self, operations: Sequence[KeyOperation]) -> Sequence[bytes | TokenError]:
        keys = await self._keys({operation.key for operation in operations} & self.names)

        def compute() -> list[bytes | TokenError]:
            return [_operate(operation, keys.get(operation.key)) for operation in operations]

        is_quick = len(operations) <= INLINE_OPERATIONS_MAX and all(
            operation.key_type.is_symmetric or operation.key_type is KeyType.P256 for operation in operations
        )
        results = compute() if is_quick else await _in_thread(compute, self._operations)
        return [
            result if operation.key in self.names else operation.missing()  # It may have been deleted meanwhile.
            for operation, result in zip(operations, results, strict=True)
        ]

    async def _keys(self, names: set[bytes]) -> dict[bytes, tuple[KeyType, LoadedKey] | TokenError]:
        keys: dict[bytes, tuple[KeyType, LoadedKey] | TokenError] = {}
        for name in names:
            if cached := self._cached.get(name):
                keys[name] = cached
                self._cached.move_to_end(name)
        if len(keys) < len(names):
            deletions = self._deletions
            loaded = await self._files.run(partial(self._load, names - keys.keys()))
            keys.update(loaded)
            if deletions == self._deletions:  # Otherwise a loaded key may be stale.
                self._cached.update((name, key) for name, key in loaded.items() if isinstance(key, tuple))
            while len(self._cached) > CACHED_KEYS_MAX:
                self._cached.popitem(last=False)
        return keys

    # Files.

    def _load(self, names: Iterable[bytes]) -> dict[bytes, tuple[KeyType, LoadedKey] | TokenError]:
        keys: dict[bytes, tuple[KeyType, LoadedKey] | TokenError] = {}
        for name in names:
            try:
                if content := self._files.read(self._folder / name.hex()):
                    keys[name] = _parse(name, content)
            except TokenFailed as error:
                keys[name] = error
        return keys

    def _write(self, key: _KeyFile) -> None:
        if not self.names:
            self._files.disk.make_folder(self._folder)
        self._files.write(self._folder / key.name.hex(), key)

    def _remove(self, name: bytes) -> None:
        self._files.disk.make_folder(self._folder)
        self._files.disk.remove(self._folder / name.hex())


def _parse(name: bytes, content: bytes) -> tuple[KeyType, LoadedKey]:
    try:
        key = _key_file.decode(content)
    except msgspec.DecodeError:
        key = None
    if key is None or key.name != name:
        raise TokenFailed(f"the file of key {name.hex()} contains a different key")
    return key.key_type, software_keys.load_key(key.key_type, key.material)


def _operate(operation: KeyOperation, key: tuple[KeyType, LoadedKey] | TokenError | None) -> bytes | TokenError:
    if isinstance(key, TokenError):
        return key
    if key is None or key[0] is not operation.key_type:
        return operation.missing()
    return software_keys.operate(*key, operation.operation)


def _mask(key_type: KeyType, material: bytes, masking_key: bytes) -> MaskedKey:
    public_key = software_keys.public_key_of(software_keys.load_key(key_type, material))
    return MaskedKey(key_type, aes_key_wrap_with_padding(masking_key, _header(key_type) + material), public_key)


def unwrap_with_any(unwrap: Callable[[bytes, bytes], bytes], masking_keys: Sequence[bytes], wrapped: bytes) -> bytes:
    """Unwraps a replicated key by trying each of `masking_keys`.

    Trying a wrong key is safe, because key wrap is authenticated. Raises `KeyNotAccepted` if none works.
    """
    for masking_key in masking_keys:
        with suppress(InvalidUnwrap, ValueError):
            return unwrap(masking_key, wrapped)
    raise KeyNotAccepted("the key wasn't wrapped under this cluster's masking key")


def _unmask(key: MaskedKey, masking_keys: Sequence[bytes]) -> bytes:
    content = unwrap_with_any(aes_key_unwrap_with_padding, masking_keys, key.wrapped)
    material = content.removeprefix(_header(key.key_type))
    if (
        len(material) == len(content)
        or software_keys.public_key_of(software_keys.load_key(key.key_type, material)) != key.public_key
    ):
        raise KeyNotAccepted("the wrapped key doesn't match its type or public key")
    return material


def _header(key_type: KeyType) -> bytes:
    return key_type.encode() + b"\0"


async def _in_thread[T](work: Callable[[], T], limiter: trio.CapacityLimiter) -> T:
    """Runs `work`, which must have no side effects, in a thread that is abandoned on cancellation."""
    return await trio.to_thread.run_sync(work, limiter=limiter, abandon_on_cancel=True)
