"""Encrypts, stores and searches managed objects.

Objects use envelope encryption: each has its own data key, which the token encrypts. The token therefore handles only
32 bytes, which every module accepts, regardless of the object's size. Each data key encrypts only once.
"""

from collections.abc import AsyncIterator, Iterable
from typing import Final

import msgspec
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Struct

from keycluster.cluster.environment import Entropy
from keycluster.node.hsm.kmip.attributes import Attribute
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.host import KmipHost
from keycluster.node.hsm.kmip.objects import ManagedObject, marks
from keycluster.node.hsm.kmip.shared_objects import SharedObjects, VersionStep, all_marks
from keycluster.node.hsm.kmip.spec import ResultReason
from keycluster.node.hsm.kmip.ttlv import Item, decode, encode

OBJECTS_MAX: Final = 50_000
"""Maximum objects per owner, including destroyed ones. A vCenter has up to 45,000 machines, each with a key."""
OBJECT_BYTES_MAX: Final = 32 * 1024
"""Maximum size of a stored item. The largest keys, for post-quantum signatures, are 5 KB."""
DATA_KEY_BYTES: Final = 32
READ_AT_ONCE: Final = 64
"""Number of objects that a search reads before it yields to other tasks."""

_NONCE: Final = bytes(12)


class _Sealed(Struct, frozen=True, array_like=True):
    data_key: bytes
    """The data key, encrypted by the token."""
    content: bytes
    """The object, encrypted under the data key."""


_sealed: msgspec.msgpack.Decoder[_Sealed] = msgspec.msgpack.Decoder(_Sealed)


class ManagedObjectStore:
    """The store of managed objects. All methods may raise `HsmRefusal`."""

    def __init__(self, host: KmipHost, shared: SharedObjects, entropy: Entropy) -> None:
        self.host = host
        self._shared = shared
        self._entropy = entropy
        self._changing: dict[str, trio.Lock] = {}

    def changes(self, owner: str) -> trio.Lock:
        """Returns the lock that serialises read-modify-write operations on an owner's objects."""
        return self._changing.setdefault(owner, trio.Lock())

    def load(self, owner: str, uid: str) -> ManagedObject:
        """Returns an object. Raises the same `KmipRefusal` whether it belongs to another owner or doesn't exist."""
        found = self._shared.get(uid)
        if found is None or found.owner != owner:
            raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "there is no such object")
        return found

    async def store(self, kept: ManagedObject, weight: VersionStep = VersionStep.CHANGE) -> None:
        """Stores the object, and returns once it is on disk in two AZs."""
        await self._shared.put(kept, weight)

    def is_unacknowledged(self, kept: ManagedObject) -> bool:
        return self._shared.is_unacknowledged(kept)

    async def finish_creation(self, kept: ManagedObject) -> None:
        """Completes a failed creation, and returns once the object is on disk in two AZs."""
        await self._shared.finish_creation(kept.uid)

    async def search(
        self, owner: str, wanted: Iterable[Attribute] = (), *, even_withheld: bool = False
    ) -> AsyncIterator[ManagedObject]:
        """Yields the owner's objects that may have these attributes. The caller must filter out false positives."""
        uids = await self._shared.find(all_marks(owner, marks(wanted)[:1])[-1])
        for count, uid in enumerate(uids, 1):
            found = self._shared.get(uid, even_withheld=even_withheld)
            if found is not None:
                yield found
            if count % READ_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()

    async def make_room(self, owner: str) -> None:
        """If the owner is at the object limit, drops a destroyed object's metadata, or raises `KmipRefusal`."""
        if len(await self._shared.find(owner)) < OBJECTS_MAX:
            return
        async for kept in self.search(owner):
            if not kept.sealed:
                await self._shared.forget(kept)
                return
        raise KmipRefusal(ResultReason.GENERAL_FAILURE, f"the client has reached its limit of {OBJECTS_MAX:,} objects")

    # Object contents.

    def new_identifier(self) -> bytes:
        return self._entropy.random_bytes(16)

    async def seal(self, uid: str, item: Item) -> bytes:
        content = encode(item)
        if len(content) > OBJECT_BYTES_MAX:
            raise KmipRefusal(ResultReason.INVALID_FIELD, f"an object can have at most {OBJECT_BYTES_MAX} bytes")
        key, aad = self._entropy.random_bytes(DATA_KEY_BYTES), _aad(uid)
        sealed = _Sealed(await self.host.encrypt(key, aad), AESGCM(key).encrypt(_NONCE, content, aad))
        return msgspec.msgpack.encode(sealed)

    async def open(self, kept: ManagedObject) -> Item:
        if not kept.sealed:
            raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "the object has been destroyed")
        sealed, aad = _sealed.decode(kept.sealed), _aad(kept.uid)
        key = await self.host.decrypt(sealed.data_key, aad)
        try:
            return decode(AESGCM(key).decrypt(_NONCE, sealed.content, aad))
        except InvalidTag:
            raise KmipRefusal(
                ResultReason.CRYPTOGRAPHIC_FAILURE, "the stored object failed its integrity check"
            ) from None


def _aad(uid: str) -> bytes:
    return b"keycluster/kmip/1/" + uid.encode()
