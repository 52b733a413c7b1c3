"""Stores and indexes KMIP objects as signed records that the cluster replicates (`node/hsm/state/replicated_state.py`).

Any HSM node can update an object. If updates conflict, the more severe one wins: destruction beats compromise, which
beats deactivation, which beats an ordinary update. Restrictions, such as making a key non-extractable, survive even if
their update loses, because they are also stored separately (`state/restriction_records.py`).

Creating or updating an object requires a node in a second AZ, and clients don't see a new object until that AZ has it.
Revoke and Destroy take effect locally even without a second AZ, but report success only once enough nodes have stored
them (`state/durability.py`).
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

import msgspec
import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_facts import FACT_BYTES_MAX, Fact, FactKind
from keycluster.node.common.hsm_protocol.facts import KMIP_DESTRUCTION_STEP, KMIP_KEY, KMIP_OBJECT, is_kmip_object
from keycluster.node.hsm.keys import refusal_of
from keycluster.node.hsm.kmip.attributes import END_DATES, STRICTER, Name, with_value
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.objects import ManagedObject, marks
from keycluster.node.hsm.kmip.spec import ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import boolean, date
from keycluster.node.hsm.state.backup_gate import BackupGate
from keycluster.node.hsm.state.durability import require_durable
from keycluster.node.hsm.state.member_reports import write_report
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.state.restriction_records import Permission
from keycluster.node.hsm.token.interface import TokenError

OVERTAKEN_TEXT: Final = "another member has just changed the object: try again"
INDEXED_AT_ONCE: Final = 64
"""Number of records to index before yielding to other tasks. Takes a few milliseconds."""
_SINCE_CREATION: Final = {Name.SENSITIVE: Name.ALWAYS_SENSITIVE, Name.EXTRACTABLE: Name.NEVER_EXTRACTABLE}


class VersionStep(IntEnum):
    """The amount by which each kind of update raises a KMIP object's version number.

    If members update an object concurrently, the highest version wins. So more severe updates have larger steps.
    """

    CHANGE = 1
    REVOCATION = 1 << 24
    COMPROMISE = 1 << 34
    """The step for marking an object as compromised.

    It applies only the first time, so that repetitions don't add up to a destruction.
    """
    DESTRUCTION = KMIP_DESTRUCTION_STEP


class _PendingRevocation(NamedTuple):
    weight: VersionStep
    tombstones: tuple[Fact, ...]
    """The deletion of the object's key in the tokens, which must be as durable as the object's own record."""


class SharedObjects:
    """The replicated KMIP objects and their search index. Use it only on the event loop."""

    def __init__(self, sharing: ReplicatedState, others: PeerConnections, *, backups: BackupGate) -> None:
        self._sharing = sharing
        self._others = others
        self._backups = backups
        self._place = 0
        """The sequence number, in `RecordStore`, of the last record that has been indexed."""
        self._uids: dict[str, dict[str, None]] = {}
        """Object identifiers by index term."""
        self._marks: dict[str, list[str]] = {}
        self._unacknowledged: set[str] = set()
        """Objects that this process has stored although their Create or Register failed."""
        self._not_durable: dict[str, _PendingRevocation] = {}
        """Objects that this process has revoked or destroyed, although the request failed."""

    def get(self, uid: str, *, even_withheld: bool = False) -> ManagedObject | None:
        """Returns the KMIP object with this id, or None if it doesn't exist.

        A new object that hasn't been replicated to a second AZ is returned only if `even_withheld` is true.
        """
        store = self._sharing.store
        fact = store.get(FactKind.OBJECT, _name(uid))
        if fact is None or (store.is_withheld(fact) and not even_withheld) or (kept := _read(fact)) is None:
            return None
        for flag, value in STRICTER.items():
            if Permission(fact.kind, fact.name, flag).is_restricted(store) and kept.number(flag) != value:  # Rule H1.
                attributes = with_value(kept.attributes, flag, boolean(Tag.ATTRIBUTE_VALUE, value))
                kept = msgspec.structs.replace(kept, attributes=attributes)
        for name in END_DATES:
            until_s = Permission(fact.kind, fact.name, name).until_s(store)
            if until_s is not None and not kept.passed(name, until_s):  # Rule H1.
                attributes = with_value(kept.attributes, name, date(Tag.ATTRIBUTE_VALUE, until_s))
                kept = msgspec.structs.replace(kept, attributes=attributes)
        return kept

    @property
    def lacks_keys(self) -> bool:
        """Whether other members have keys that this member's token couldn't import."""
        return bool(self._others.lacking)

    async def may_lack_objects(self, *, always_poll: bool = False) -> bool:
        return await self._others.may_lack_objects(always_poll=always_poll)

    def is_key_deleted(self, token_key: bytes) -> bool:
        return self._sharing.store.get(FactKind.OBJECT_DELETED, token_key) is not None

    def is_unacknowledged(self, kept: ManagedObject) -> bool:
        """Whether this HSM node stored the KMIP object for a Create or Register request that hasn't succeeded.

        The result is false if the object has been modified since.
        """
        return kept.version == 1 and (
            kept.uid in self._unacknowledged or _name(kept.uid) in self._sharing.store.withheld
        )

    async def put(self, kept: ManagedObject, weight: VersionStep = VersionStep.CHANGE) -> None:
        """Updates the object, and returns once it is on disk in two AZs and on all reachable members.

        Raises `KmipRefusal` if the object was modified since it was read, or is too large. Raises `HsmRefusal` if no
        second AZ is available. If the second AZ failed in the middle of the write, the update may take effect despite
        the error.
        """
        await self._say(kept.uid, kept.version, _encode(kept), weight)

    async def record_end_date(self, uid: str, name: str, until_s: int) -> None:
        """Stores a date that ends a KMIP key's use, such as its Deactivation Date.

        The date gets its own replicated record, so that a concurrent update of the key can't undo it. Raises
        `HsmRefusal` if that record doesn't reach two AZs.
        """
        sharing, permission = self._sharing, Permission(FactKind.OBJECT, _name(uid), name)
        lifts = permission.lifts(sharing.store, sharing.sign)
        await sharing.learn([*lifts, permission.restriction(sharing.store, sharing.me.node, sharing.sign, until_s)])
        if not await self._tell(permission.records(sharing.store)) & self._in_other_azs():
            raise _too_few_copies()

    async def confirm(self, uid: str, weight: VersionStep) -> bool:
        """Replicates a revoked or destroyed KMIP object, and raises `HsmRefusal` if too few HSM nodes store it.

        A Revoke or Destroy takes effect on this node even if its replication fails. So call this before telling a
        client that the object is already revoked or destroyed.

        `weight` identifies the client's operation. Returns True if the request is a retry of an operation that this
        node had applied but hadn't finished replicating. The retry has then succeeded.
        """
        fact = self._sharing.store.get(FactKind.OBJECT, _name(uid))
        assert fact is not None
        pending = self._not_durable.get(uid)
        told = await self._tell([*(() if pending is None else pending.tombstones), fact])
        require_durable(self._sharing.azs(), missing=self._sharing.others().keys() - told)
        if pending is None or pending.weight is not weight:
            return False
        self._not_durable.pop(uid, None)
        return True

    async def create(self, objects: Sequence[ManagedObject]) -> None:
        """Stores new KMIP objects, copies them to another AZ in one message, and then makes them visible to clients.

        An object that an earlier attempt has already stored isn't written again, but is still copied. Raises
        `KmipRefusal` if an object is too large, and `HsmRefusal` if no second AZ is available or the backup fails.
        """
        sharing, uids = self._sharing, [each.uid for each in objects]
        new = {_name(each.uid): _encode(each) for each in objects if not each.version}
        if new:
            await self.probe()
        pending = [sharing.sign(FactKind.OBJECT, name, content) for name, content in new.items()]
        async with self._backups.ahead_of(*pending, *self._stored(uids)):
            for name, content in new.items():
                await sharing.say_withheld(name, content)
            facts, elsewhere = self._stored(uids), self._in_other_azs()
            self._unacknowledged.update(uids)
            if not await self._tell(facts, elsewhere):
                raise _too_few_copies()
            await sharing.release(facts)
        await self._tell(facts, self._sharing.others().keys() - elsewhere)
        self._unacknowledged.difference_update(uids)

    def _stored(self, uids: Iterable[str]) -> list[Fact]:
        return [fact for uid in uids if (fact := self._sharing.store.get(FactKind.OBJECT, _name(uid))) is not None]

    async def forget(self, kept: ManagedObject) -> None:
        """Replaces the object with a tombstone that has only its identifier."""
        await self._say(kept.uid, kept.version, b"", VersionStep.CHANGE)

    async def _say(self, uid: str, version: int, content: bytes, weight: VersionStep) -> None:
        name, sharing = _name(uid), self._sharing
        # Make a test write in another AZ first. If the members there are down, hung or out of space, the request then
        # fails before anything has changed. Revoke and Destroy skip the test, so that they always take effect here.
        if weight is VersionStep.CHANGE:
            await self.probe()
        known = sharing.store.get(FactKind.OBJECT, name)
        if (0 if known is None else known.version) != version:
            raise KmipRefusal(ResultReason.GENERAL_FAILURE, OVERTAKEN_TEXT)
        before = None if known is None else _read(known)
        token_key = b"" if before is None else before.token_key
        try:
            fact = await sharing.say(FactKind.OBJECT, name, content, leap=weight)
        except TokenError as error:
            raise refusal_of(error) from None
        if weight is not VersionStep.CHANGE:
            tombstone = sharing.store.get(FactKind.OBJECT_DELETED, token_key)
            self._not_durable[uid] = _PendingRevocation(weight, () if tombstone is None else (tombstone,))
            await self.confirm(uid, weight)
        elif not await self._tell([*await self._record_restrictions(fact), fact]) & self._in_other_azs():
            raise _too_few_copies()
        if sharing.store.get(FactKind.OBJECT, name) != fact:
            raise KmipRefusal(ResultReason.GENERAL_FAILURE, OVERTAKEN_TEXT)

    async def _record_restrictions(self, fact: Fact) -> list[Fact]:
        """Returns the replicated records which say that an object was made Sensitive or non-Extractable after creation.

        Missing records are created. Each restriction is stored apart from the object's own record, `fact`, so that a
        concurrent update of the object can't undo the restriction.
        """
        kept, store, records = _read(fact), self._sharing.store, list[Fact]()
        for flag, since_creation in _SINCE_CREATION.items():
            if kept is not None and kept.number(flag) == STRICTER[flag] and not kept.number(since_creation):
                permission = Permission(fact.kind, fact.name, flag)
                if not permission.is_restricted(store):
                    await self._sharing.learn(
                        [permission.restriction(store, self._sharing.me.node, self._sharing.sign)]
                    )
                records += permission.records(store)
        return records

    async def probe(self) -> None:
        """Raises `HsmRefusal` unless a member in another AZ can write to its disk."""
        reached = self._in_other_azs() & self._others.reached
        if not reached or not await self._tell([await write_report(self._sharing)], reached):
            raise _too_few_copies()

    async def _tell(self, facts: Sequence[Fact], only: set[NodeId] | None = None) -> set[NodeId]:
        """Sends records of KMIP objects to other HSM nodes, and returns the nodes that stored the records.

        The wrapped key that encrypts all KMIP objects is sent too. A lagging node may lack that key, and couldn't
        decrypt the objects without it.
        """
        return await self._others.tell([*self._sharing.keys.get(KMIP_KEY, {}).values(), *facts], only=only)

    def _in_other_azs(self) -> set[NodeId]:
        return {node for node, member in self._sharing.others().items() if member.az != self._sharing.me.az}

    # The index.

    async def find(self, mark: str) -> list[str]:
        """Returns the ids of the KMIP objects that the search index lists under the term `mark`, such as an owner."""
        await self._catch_up()
        return list(self._uids.get(mark, ()))

    async def _catch_up(self) -> None:
        """Indexes the records that were added since the last call; after startup, all records."""
        while True:
            for count, (place, fact) in enumerate(self._sharing.store.after(self._place)):
                if count == INDEXED_AT_ONCE:
                    break
                if is_kmip_object(fact):
                    self._index(fact.name.removeprefix(KMIP_OBJECT).decode(), _read(fact))
                self._place = place
            else:
                return
            await trio.lowlevel.checkpoint()

    def _index(self, uid: str, kept: ManagedObject | None) -> None:
        for mark in self._marks.pop(uid, ()):
            self._uids[mark].pop(uid, None)
            if not self._uids[mark]:
                del self._uids[mark]
        if kept is not None:
            self._marks[uid] = all_marks(kept.owner, marks(kept.attributes))
            for mark in self._marks[uid]:
                self._uids.setdefault(mark, {})[uid] = None


def all_marks(owner: str, texts: Iterable[str] = ()) -> list[str]:
    """Returns a KMIP object's search index terms: `owner`, and `owner/text` for each string in `texts`.

    The bare term `owner` is used to list all objects of that owner.
    """
    return [owner, *(f"{owner}/{text}" for text in texts)]


def _name(uid: str) -> bytes:
    return KMIP_OBJECT + uid.encode()


def _encode(kept: ManagedObject) -> bytes:
    content = msgspec.msgpack.encode(msgspec.structs.replace(kept, version=0))
    if len(content) > FACT_BYTES_MAX:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"an object can have at most {FACT_BYTES_MAX} bytes")
    return content


def _too_few_copies() -> HsmRefusal:
    return HsmRefusal(HsmCode.TOO_FEW_COPIES, "no member in another AZ can store the object")


def _read(fact: Fact) -> ManagedObject | None:
    """Decodes an object. Returns None for a tombstone, or for an object from a newer release that can't be decoded."""
    try:
        return msgspec.structs.replace(_objects.decode(fact.content), version=fact.version)
    except msgspec.MsgspecError:
        return None


_objects: msgspec.msgpack.Decoder[ManagedObject] = msgspec.msgpack.Decoder(ManagedObject)
