"""Keeps managed objects: encrypted, shared with the other members, and found again.

Each object has a data key of its own, which is encrypted in the token. So the token gets 32 bytes whatever the object's
size, which any module takes. A data key encrypts once.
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
from keycluster.node.hsm.kmip.shared_objects import SharedObjects, Weight, all_marks
from keycluster.node.hsm.kmip.spec import ResultReason
from keycluster.node.hsm.kmip.ttlv import Item, decode, encode

OBJECTS_MAX: Final = 50_000
"""Of one owner, destroyed ones included. A vCenter has up to 45,000 machines, each with a key."""
OBJECT_BYTES_MAX: Final = 32 * 1024
"""Of the item that a client stores. The longest keys, those of post-quantum signatures, have 5 KB."""
DATA_KEY_BYTES: Final = 32
READ_AT_ONCE: Final = 64
"""Objects between two turns of other tasks."""

_NONCE: Final = bytes(12)


class _Sealed(Struct, frozen=True, array_like=True):
    data_key: bytes
    """Encrypted in the token."""
    content: bytes
    """Encrypted under the data key."""


_sealed: msgspec.msgpack.Decoder[_Sealed] = msgspec.msgpack.Decoder(_Sealed)


class Keeper:
    """All methods may raise `HsmRefusal`."""

    def __init__(self, host: KmipHost, shared: SharedObjects, entropy: Entropy) -> None:
        self.host = host
        self._shared = shared
        self._entropy = entropy
        self._changing: dict[str, trio.Lock] = {}

    def changes(self, owner: str) -> trio.Lock:
        """Held while an owner's object is read, changed and stored: one after the other."""
        return self._changing.setdefault(owner, trio.Lock())

    def load(self, owner: str, uid: str) -> ManagedObject:
        """Raises `KmipRefusal`: the same one for objects of others and for those that never were."""
        found = self._shared.get(uid)
        if found is None or found.owner != owner:
            raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "there is no such object")
        return found

    async def store(self, kept: ManagedObject, weight: Weight = Weight.CHANGE) -> None:
        """Returns once the object is on disk in two AZs."""
        await self._shared.put(kept, weight)

    def is_unacknowledged(self, kept: ManagedObject) -> bool:
        return self._shared.is_unacknowledged(kept)

    async def finish_creation(self, kept: ManagedObject) -> None:
        """Returns once an object whose creation failed is on disk in two AZs."""
        await self._shared.finish_creation(kept.uid)

    async def search(
        self, owner: str, wanted: Iterable[Attribute] = (), *, even_withheld: bool = False
    ) -> AsyncIterator[ManagedObject]:
        """All objects of the owner that could have these attributes, and perhaps others."""
        uids = await self._shared.find(all_marks(owner, marks(wanted)[:1])[-1])
        for count, uid in enumerate(uids, 1):
            found = self._shared.get(uid, even_withheld=even_withheld)
            if found is not None:
                yield found
            if count % READ_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()

    async def make_room(self, owner: str) -> None:
        """If the owner has too many objects, what is left of a destroyed one goes. Raises `KmipRefusal`."""
        if len(await self._shared.find(owner)) < OBJECTS_MAX:
            return
        async for kept in self.search(owner):
            if not kept.sealed:
                await self._shared.forget(kept)
                return
        raise KmipRefusal(ResultReason.GENERAL_FAILURE, f"the client has {OBJECTS_MAX:,} objects already")

    # What is in an object.

    def new_identifier(self) -> bytes:
        return self._entropy.random_bytes(16)

    async def seal(self, uid: str, item: Item) -> bytes:
        content = encode(item)
        if len(content) > OBJECT_BYTES_MAX:
            raise KmipRefusal(ResultReason.INVALID_FIELD, f"an object has at most {OBJECT_BYTES_MAX} bytes")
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
            raise KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, "the stored object was changed") from None


def _aad(uid: str) -> bytes:
    return b"keycluster/kmip/1/" + uid.encode()
