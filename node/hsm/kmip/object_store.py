"""Encrypts, stores and searches KMIP managed objects.

Objects use envelope encryption: each object has its own data key, and the HSM's token encrypts only that 32-byte key.
Every PKCS #11 module accepts an input of that size, however large the object is. Each data key encrypts only once.
"""

import uuid
from collections.abc import AsyncIterator, Iterable, Sequence
from functools import partial
from typing import Final

import msgspec
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keycluster.cluster.environment import Entropy
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_mechanisms import KeyType
from keycluster.node.hsm.kmip.attributes import Attribute
from keycluster.node.hsm.kmip.clients import KmipClient
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.host import KmipHost
from keycluster.node.hsm.kmip.objects import SEALED, ManagedObject, Sealed, marks
from keycluster.node.hsm.kmip.pinned_names import is_pinned
from keycluster.node.hsm.kmip.public_keys import public_key_item
from keycluster.node.hsm.kmip.shared_objects import SharedObjects, VersionStep, all_marks
from keycluster.node.hsm.kmip.spec import ObjectType, ResultReason
from keycluster.node.hsm.kmip.token_keys import TokenKeys
from keycluster.node.hsm.kmip.ttlv import Item, decode, encode
from keycluster.node.hsm.token.software_keys import new_material

OBJECTS_MAX: Final = 50_000
"""Maximum objects per owner, including destroyed ones. A vCenter has up to 45,000 machines, each with a key."""
OBJECT_BYTES_MAX: Final = 32 * 1024
"""Maximum size of a stored item. The largest keys, for post-quantum signatures, are 5 KB."""
DATA_KEY_BYTES: Final = 32
READ_AT_ONCE: Final = 64
"""Number of objects that a search reads before it yields to other tasks."""

_NONCE: Final = bytes(12)


class ManagedObjectStore:
    """The store of KMIP managed objects. All methods may raise `HsmRefusal`."""

    def __init__(self, host: KmipHost, shared: SharedObjects, token_keys: TokenKeys, entropy: Entropy) -> None:
        self.host = host
        self.token_keys = token_keys
        self._shared = shared
        self._entropy = entropy
        self._changing: dict[str, trio.Lock] = {}

    async def may_lack_objects(self, client: KmipClient, *, always_poll: bool = False) -> bool:
        """Whether this member may lack objects that others have.

        Polls the other members first if one of them is unreachable, or with `always_poll`.
        """
        may_lack_objects = await self._shared.may_lack_objects(always_poll=always_poll)
        await self.host.check(client)  # A poll may have brought the client's revocation along with its objects.
        return may_lack_objects

    async def fetch_if_missing(self, client: KmipClient, uid: str) -> None:
        """Polls the other members if the client has no object with this id here.

        Afterwards, `load` may report the object as absent. Raises `HsmRefusal` if another member may still have it.
        """
        # Rule H5. Clients take Item Not Found as final, and try no other member. Without the poll:
        #   1. C restarts and catches up, but A hasn't reconnected to it yet.
        #   2. A client creates a key at A, which sends it only to B.
        #   3. The client asks C for the key before C's next poll, and is told that it doesn't exist.
        if self._has(client.owner, uid):
            return
        if await self.may_lack_objects(client, always_poll=True) and not self._has(client.owner, uid):
            raise HsmRefusal(HsmCode.NOT_READY, "another member may have this object")

    def _has(self, owner: str, uid: str) -> bool:
        """Whether this member would serve the object to the owner.

        A withheld object counts as missing, because other members may serve it already. So does another owner's, so
        that neither the delay nor the error reveals it.
        """
        found = self._shared.get(uid)
        return (found is not None and found.owner == owner) or self.token_keys.find_shared(owner, uid) is not None

    def changes(self, owner: str) -> trio.Lock:
        """Returns the lock that serialises read-modify-write operations on an owner's objects."""
        return self._changing.setdefault(owner, trio.Lock())

    def load(self, owner: str, uid: str) -> ManagedObject:
        """Returns the owner's KMIP object with this id.

        Raises `KmipRefusal` if the object doesn't exist or has a different owner. The error is the same in both cases.
        """
        found = self._shared.get(uid)
        if found is None or found.owner != owner:
            if self.token_keys.find_shared(owner, uid) is not None:
                raise KmipRefusal(ResultReason.PERMISSION_DENIED, "a crypto user has shared this key for use only")
            raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "there is no such object")
        return found

    def find(self, owner: str, uid: str) -> ManagedObject | None:
        """Returns the owner's object with this id, or None.

        The search includes new objects that clients can't see yet because no second AZ has a copy.
        """
        found = self._shared.get(uid, even_withheld=True)
        return found if found is not None and found.owner == owner else None

    async def create(self, objects: Sequence[ManagedObject]) -> None:
        """Stores new KMIP objects, and returns once they are on disk in two AZs.

        A failed call can be retried. Objects that are already on this node's disk are then just sent to its peers.
        """
        await self._shared.create(objects)

    async def confirm(self, kept: ManagedObject, weight: VersionStep) -> bool:
        """Replicates a revoked or destroyed KMIP object, and raises `HsmRefusal` if too few HSM nodes store it.

        This lets a client retry a Revoke or Destroy that took effect on this node but failed to replicate. `weight`
        identifies the client's operation. Returns True if the request was such a retry, and has now succeeded.
        """
        return await self._shared.confirm(kept.uid, weight)

    async def store(self, kept: ManagedObject, weight: VersionStep = VersionStep.CHANGE) -> None:
        """Stores an updated KMIP object, and returns once it is on disk in two AZs.

        The object's version number rises by `weight`. Among concurrent updates, the highest version wins.
        """
        await self._shared.put(kept, weight)

    async def record_end_date(self, uid: str, name: str, until_s: int) -> None:
        await self._shared.record_end_date(uid, name, until_s)

    def is_unacknowledged(self, kept: ManagedObject) -> bool:
        return self._shared.is_unacknowledged(kept)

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

    async def make_room(self, owner: str, count: int = 1) -> None:
        """Ensures that the owner can store `count` more KMIP objects without exceeding its limit.

        If necessary, purges the metadata of destroyed objects whose names aren't pinned. Raises `KmipRefusal` if that
        frees too little.
        """
        excess = len(await self._shared.find(owner)) + count - OBJECTS_MAX
        if excess <= 0:
            return
        async for kept in self.search(owner):
            if not kept.sealed and not is_pinned(kept.attributes):
                await self._shared.forget(kept)
                count, excess = count - 1, excess - 1
                if not count or not excess:
                    return
        raise KmipRefusal(ResultReason.GENERAL_FAILURE, f"the client has reached its limit of {OBJECTS_MAX:,} objects")

    # Object contents.

    def new_uid(self) -> str:
        return str(uuid.UUID(bytes=self._entropy.random_bytes(16), version=4))

    async def new_private_key(self, key_type: KeyType) -> bytes:
        """Generates a private key that a client may export, and returns it as PKCS #8 (DER).

        The key is generated in this process, because the HSM's token never releases a private key.
        """
        self.host.charge()
        return await self.host.compute(partial(new_material, key_type, self._entropy))

    async def seal(self, uid: str, item: Item) -> bytes:
        content = encode(item)
        if len(content) > OBJECT_BYTES_MAX:
            raise KmipRefusal(ResultReason.INVALID_FIELD, f"an object can have at most {OBJECT_BYTES_MAX} bytes")
        key, aad = self._entropy.random_bytes(DATA_KEY_BYTES), _aad(uid)
        sealed = Sealed(await self.host.encrypt(key, aad), AESGCM(key).encrypt(_NONCE, content, aad))
        return msgspec.msgpack.encode(sealed)

    async def open(self, kept: ManagedObject) -> Item:
        if not kept.sealed:
            raise KmipRefusal(ResultReason.ITEM_NOT_FOUND, "the object has been destroyed")
        if kept.token_key:
            if kept.kind is not ObjectType.PUBLIC_KEY:
                raise KmipRefusal(ResultReason.NOT_EXTRACTABLE, "the key can't leave the HSM")
            self.host.charge()
            return public_key_item(self.token_keys.describe(kept.owner, kept.token_key).public)
        sealed, aad = SEALED.decode(kept.sealed), _aad(kept.uid)
        key = await self.host.decrypt(sealed.data_key, aad)
        try:
            return decode(AESGCM(key).decrypt(_NONCE, sealed.content, aad))
        except InvalidTag:
            raise KmipRefusal(
                ResultReason.CRYPTOGRAPHIC_FAILURE, "the stored object failed its integrity check"
            ) from None


def _aad(uid: str) -> bytes:
    return b"keycluster/kmip/1/" + uid.encode()
