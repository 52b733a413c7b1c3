"""Stores this HSM node's replicas of crypto users' keys and certificates.

A new key is first imported into the token, and then recorded in the database. A deletion first writes a tombstone to
the database, and then removes the key from the token. Custom key stores' keys follow the same order.

Clients see an object only once it has an `OBJECT_ATTRIBUTES` record. The creating node writes that record after a
second AZ has stored the object. So every visible object is already durable, and any node may serve it.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from keycluster.cluster.wire.hsm import KEY_NAME_BYTES
from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, ObjectFact, SharedNames, ShareFact
from keycluster.node.common.hsm_protocol.facts import RecordId, RecordSigner, content_of, is_news, merge
from keycluster.node.hsm.state.record_store import RecordStore, StoreUpdate
from keycluster.node.hsm.state.restriction_records import Permission, restricted_name
from keycluster.node.hsm.token.interface import MaskedKey, Token, TokenError

OBJECT_KINDS: Final = (
    FactKind.APPLICATION_OBJECT,
    FactKind.OBJECT_ATTRIBUTES,
    FactKind.KEY_SHARE,
    FactKind.OBJECT_DELETED,
)
RESTRICTION_STEP: Final = 1 << 44
"""The amount that an update which restricts an object adds to the version of its attributes.

No time in milliseconds reaches this, so the update supersedes every concurrent one that doesn't restrict.
"""


class Account(NamedTuple):
    """The identity of an HSM user that owns keys and certificates, or with which keys are shared.

    A crypto user that is deleted and created again under the same name is a different account.
    """

    name: str
    generation: int = 0


@dataclass(slots=True)
class StoredObject:
    """A crypto user's key, certificate or data object: its content, its attributes, and the users it is shared with.

    Each part is replicated as a separate record, and the records may arrive in any order.
    """

    content: ObjectFact | None = None
    attributes: Attributes | None = None
    shares: dict[str, ShareFact] = field(default_factory=dict)

    def is_shared_with(self, account: Account) -> bool:
        share = self.shares.get(account.name)
        return share is not None and share.is_shared and share.generation == account.generation


def owner_of(content: ObjectFact) -> Account:
    return Account(content.owner, content.generation)


def _common_names(key: bytes, one: SharedNames, other: SharedNames) -> SharedNames:
    """Merges two versions of a shared key's PKCS #11 labels and id, keeping only the values on which they agree.

    A key must have a label and an id, so if either is in conflict, it falls back to `key`, the key's unique internal
    name. The labels of its public key and certificates are optional, and are left out if they conflict.
    """
    labelled = {(each.name, each.label) for each in other.certificates}
    return SharedNames(
        one.since,
        one.label if one.label == other.label else key.hex(),
        one.id if one.id == other.id else key,
        one.public_label if one.public_label == other.public_label else None,
        tuple(each for each in one.certificates if (each.name, each.label) in labelled),
    )


class ApplicationObjects:
    """An HSM node's copy of crypto users' keys, certificates and data objects.

    Objects are indexed by name, by owner, and by the users that they are shared with. This class stores the objects'
    replicated records, and imports and deletes keys in the HSM's token to match.
    """

    def __init__(
        self, store: RecordStore, token: Token, write: Callable[[StoreUpdate], Awaitable[None]], signer: RecordSigner
    ) -> None:
        self.by_name: dict[bytes, StoredObject] = {}
        self.owned: defaultdict[Account, set[bytes]] = defaultdict(set)
        """The names of each account's objects, including those that aren't visible yet."""
        self.shared: defaultdict[str, set[bytes]] = defaultdict(set)
        """The names of the keys that have a share record for each user, even a revoked one."""
        self.revision = 0
        """Counts the changes to the index, for caches of it."""
        self._store = store
        self._token = token
        self._write = write
        self._signer = signer
        self._merging = trio.Lock()
        self._in_token: set[bytes] = set()
        """Keys that the token may have. One whose import was cancelled has no record."""
        self._deleted_keys: set[bytes] = set()
        """Deleted keys that the token may still have."""
        self.reindex()

    def reindex(self) -> None:
        """Rebuilds the in-memory index of objects from the database. Call this after erasing database records."""
        for index in (self.by_name, self.owned, self.shared):
            index.clear()
        self.revision += 1
        for kind in OBJECT_KINDS:
            for record in self._store.of(kind):
                self._index(record)

    @property
    def has_pending_deletions(self) -> bool:
        return bool(self._deleted_keys)

    def note_restrictions(self, records: Sequence[Fact]) -> None:
        """Updates the index after storing records that revoke or restore a user's access to a shared key."""
        for record in records:
            if share := self._store.get(FactKind.KEY_SHARE, restricted_name(record, FactKind.KEY_SHARE)):
                self._index(share)

    def attributes_version(self, name: bytes) -> int:
        """Returns the time of the last change to an object's attributes, in milliseconds."""
        record = self._store.get(FactKind.OBJECT_ATTRIBUTES, name)
        return 0 if record is None else record.version % RESTRICTION_STEP

    def share_version(self, name: bytes, user: str) -> int:
        """Returns the version of the record that gives or denies `user` access to the key `name`, or 0 if none.

        The version is the time of that record's last change, in milliseconds.
        """
        record = self._store.get(FactKind.KEY_SHARE, name + user.encode())
        return 0 if record is None else record.version

    async def begin(self) -> None:
        """Makes the crypto users' keys in the HSM's token match this node's database. Raises `TokenError`.

        Keys that the token lacks are imported, and keys that the database lists as deleted are removed from the token.
        """
        present = set(await self._token.application_keys())
        self._in_token |= present
        for name, stored in list(self.by_name.items()):
            if stored.content is not None and name not in present:
                await self._import(name, stored.content)
        for name in sorted(present):
            if self._store.get(FactKind.OBJECT_DELETED, name) is not None:
                await self._token.delete_application_key(name)

    async def merge(self, records: Sequence[Fact]) -> list[TokenError]:
        """Stores replicated records of crypto users' objects, and imports or deletes keys in the HSM's token to match.

        The caller must have verified the records. Returns an error for each key that the token can't import or delete
        now.
        """
        postponed: list[TokenError] = []
        if not records and not self._deleted_keys:
            return postponed
        async with self._merging:
            await self._commit([record for record in records if record.kind is FactKind.OBJECT_DELETED])
            accepted = []
            for record in records:
                try:
                    if record.kind is FactKind.APPLICATION_OBJECT and is_news(record, self._store.get):
                        await self._import(record.name, content_of(record, ObjectFact))
                    accepted.append(record)
                except TokenError as error:
                    postponed.append(error)
            await self._commit(accepted)
            for name in sorted(self._deleted_keys):
                try:
                    await self._token.delete_application_key(name)
                    self._deleted_keys.discard(name)
                except TokenError as error:
                    postponed.append(error)
        return postponed

    async def remove_unrecorded(self, names: Sequence[bytes]) -> None:
        """Deletes orphaned keys from the HSM's token: the keys in `names` that have no record in this node's database.

        Raises `TokenError`.
        """
        async with self._merging:
            for name in sorted(self._in_token.intersection(names)):
                if self._store.get(FactKind.APPLICATION_OBJECT, name) is None:
                    await self._token.delete_application_key(name)
                    self._in_token.remove(name)

    async def _import(self, name: bytes, content: ObjectFact) -> None:
        if content.key_type is not None:
            self._in_token.add(name)
            await self._token.take_application_key(name, MaskedKey(content.key_type, content.wrapped, content.public))

    async def _commit(self, records: Sequence[Fact]) -> None:
        news: dict[RecordId, Fact] = {}
        merge(news, (self._without_lost_names(record) for record in records if is_news(record, self._store.get)))
        if not news:
            return
        deleted = [name for kind, name in news if kind is FactKind.OBJECT_DELETED]
        await self._write(StoreUpdate(list(news.values()), [each for name in deleted for each in self._records(name)]))
        for record in news.values():
            self._index(record)

    def _without_lost_names(self, record: Fact) -> Fact:
        """Keeps a peer's update from restoring a shared key's PKCS #11 label or id that this HSM node has removed.

        When one user shares a key with another, the key's label or id may clash with one of the recipient's objects.
        The clashing value is then permanently removed from the recipient's view of the key.

        Returns the record to store: the peer's `record`, or a newer version of it without the removed values.
        """
        known = self._store.get(record.kind, record.name)
        if record.kind is not FactKind.KEY_SHARE or known is None:
            return record
        old, share = content_of(known, ShareFact).names, content_of(record, ShareFact)
        if old is None or share.names is None or old.since != share.names.since:
            return record
        # During a partition, one node may remove the label while another removes the id. Keeping either node's record
        # would undo the other's removal, so merge the two.
        names = _common_names(record.name[:KEY_NAME_BYTES], share.names, old)
        if names == share.names:
            return record
        return self._signer.say(record.kind, record.name, replace(share, names=names), version=record.version + 1)

    def _records(self, name: bytes) -> list[RecordId]:
        users = self.by_name[name].shares if name in self.by_name else ()
        shares = [(FactKind.KEY_SHARE, name + user.encode()) for user in users]
        return [(FactKind.APPLICATION_OBJECT, name), (FactKind.OBJECT_ATTRIBUTES, name), *shares]

    def _index(self, record: Fact) -> None:
        name = record.name[:KEY_NAME_BYTES]
        self.revision += 1
        if record.kind is FactKind.OBJECT_DELETED:
            self._forget(name)
            return
        stored = self.by_name.setdefault(name, StoredObject())
        if record.kind is FactKind.APPLICATION_OBJECT:
            stored.content = content_of(record, ObjectFact)
            self.owned[owner_of(stored.content)].add(name)
        elif record.kind is FactKind.OBJECT_ATTRIBUTES:
            stored.attributes = content_of(record, Attributes)
        else:
            user = record.name[KEY_NAME_BYTES:].decode()
            share = content_of(record, ShareFact)
            is_revoked = Permission(record.kind, record.name, share.generation).is_restricted(self._store)  # Rule H1.
            stored.shares[user] = ShareFact(share.generation, False) if is_revoked else share
            self.shared[user].add(name)

    def _forget(self, name: bytes) -> None:
        stored = self.by_name.pop(name, StoredObject())
        for user in stored.shares:
            self.shared[user].discard(name)
        if stored.content is not None:
            self.owned[owner_of(stored.content)].discard(name)
        if name in self._in_token:
            self._in_token.remove(name)
            self._deleted_keys.add(name)
