"""The state that this HSM node replicates with the cluster's other members, as signed records (`Fact`).

The order of writes makes crashes safe. A received record is verified, any key in it is imported into the token, and
only then is the record written to disk. A deletion is written to disk first, and then applied to the token. Startup
completes any interrupted deletions.

A key becomes usable once it is on disk in two AZs. The creating member stores the key locally before replicating it.

The member that creates a KMIP object *withholds* it from clients, and from peers in its own AZ, until another AZ has a
copy. So any member that receives a KMIP object knows that two AZs have it, and can serve it immediately.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.environment import Disk, Entropy
from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_custody import RECORD_NAME
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_facts import (
    OFFICER,
    CryptoUserFact,
    DeviceMaterialFact,
    Fact,
    FactKind,
    KeyFact,
    MemberFact,
)
from keycluster.node.common.hsm_protocol.ca_chain import CaChain
from keycluster.node.common.hsm_protocol.facts import (
    KMIP_KEY,
    RecordId,
    RecordRefused,
    RecordSigner,
    check_record,
    content_of,
    device_key_of,
    device_serial,
    is_news,
    is_suspension,
    key_record_name,
    material_name,
)
from keycluster.node.common.hsm_protocol.link_client import HsmMember
from keycluster.node.hsm.state.adoption import AdoptionLock, AdoptionSource, adoption
from keycluster.node.hsm.state.key_material import KeyMaterialStore
from keycluster.node.hsm.state.objects import OBJECT_KINDS, Account, ApplicationObjects
from keycluster.node.hsm.state.record_store import LocalKeyState, RecordStore, StoreUpdate
from keycluster.node.hsm.state.user_records import stored_user
from keycluster.node.hsm.token.interface import Token, TokenError

ENCRYPTIONS_MAX: Final = 2**32
"""Maximum encryptions per key with random nonces (NIST SP 800-38D, 8.3)."""
UNTRUSTED_TEXT: Final = "one of the two members has yet to learn of a rotation"
UNFINISHED_TEXT: Final = "a rotation is unfinished: run `keycluster hsm rotate --resume`"
_KEYS: Final = (FactKind.KEY, FactKind.KEY_DELETED)

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """Identifies this HSM node: its cluster, name and AZ.

    It also holds the node's root of trust: the cluster's original CA, from which all later CAs are verified.
    """

    cluster_id: str
    node: NodeId
    az: str
    first_ca: bytes


@dataclass(slots=True)
class MergeResult:
    """The result of merging records from a peer: lists of the reasons why some were refused or postponed.

    All other records were stored, or were already superseded.
    """

    refused: list[str] = field(default_factory=list)
    """The reason for each record that was rejected as invalid or unauthorised."""
    postponed: list[str] = field(default_factory=list)
    """The reason for each key that the token can't import or delete at the moment."""


class ReplicatedState:
    """An HSM node's replicated state: members, users, keys and objects. Use it only on the event loop."""

    def __init__(
        self,
        membership: MemberIdentity,
        *,
        store: RecordStore,
        token: Token,
        disk: Disk,
        signer: RecordSigner,
        encryptions_max: int = ENCRYPTIONS_MAX,
    ) -> None:
        self.me = membership
        self.store = store
        self.chain = CaChain(membership.first_ca).extended(
            store.of(FactKind.ROTATION), cluster_id=membership.cluster_id
        )
        self.adoption_lock = AdoptionLock()
        self.held_generation = 0
        """The newest generation of masking keys in the token, when `note_masking_keys` last checked."""
        self.members_changed = trio.Event()
        self.keys: dict[bytes, dict[bytes, Fact]] = {}
        """The `KEY` records, by key name and then by material name."""
        self.device_key: DeviceKey | None = None
        """The current device key, which all new material of custom key stores' keys needs."""
        self.device_serial = 0
        self.materials = KeyMaterialStore(token)
        self.objects = ApplicationObjects(store, token, self._write_in_turn, signer)
        self._token = token
        self._disk = disk
        self._signer = signer
        self._encryptions_max = encryptions_max
        self._writing = trio.Lock()
        self._changing_keys = trio.Lock()
        self._members = self._read_members()
        self.decrypt_only: set[bytes] = set()
        """The names of the materials from a backup. No member has an encryption budget for them."""
        self._ended: set[bytes] = set()
        """Names of the key materials that belong to deleted keys but haven't been removed from the token yet."""
        self._index_keys()

    def _index_keys(self) -> None:
        self.keys.clear()
        self._ended = set(self.store.keys)
        self.device_key, self.device_serial = None, 0
        self._note_device_key(record for _, record in self.store.after(0))
        for record in self.store.of(FactKind.KEY):
            self._note_key(record)
        self._note_masking_generation()

    async def begin(self) -> None:
        """Reconciles the token's keys with the records on disk. Call it once the token is open. Raises `TokenError`."""
        if self.is_removed:
            if not self.is_suspended or not await self._token.has_masking_key():  # It may have ended its suspension.
                await self.materials.zeroise()
            return
        async with self._changing_keys:
            await self.materials.begin()
            for record in list(self.store.of(FactKind.KEY)):
                if not self.materials.has(material_name(record)):
                    await self.materials.take(record)
            await self._remove_deleted_keys()
        await self.objects.begin()
        if self.chain.generation:
            await self.note_masking_keys()

    # Members.

    def members(self) -> dict[NodeId, tuple[Fact, MemberFact]]:
        """Returns all current and removed members, sorted by name."""
        return self._members

    def _read_members(self) -> dict[NodeId, tuple[Fact, MemberFact]]:
        records = sorted(self.store.of(FactKind.MEMBER), key=lambda record: record.name)
        return {NodeId(record.name.decode()): (record, content_of(record, MemberFact)) for record in records}

    def others(self) -> dict[NodeId, HsmMember]:
        """Returns the HSM cluster's current members, except this node."""
        return {
            node: HsmMember(node, member.az, member.address, member.identity_key)
            for node, (_, member) in self.members().items()
            if node != self.me.node and not member.is_removed
        }

    def azs(self) -> dict[NodeId, str]:
        """Returns the AZ of each current member, including this one."""
        return {node: member.az for node, (_, member) in self.members().items() if not member.is_removed}

    @property
    def is_removed(self) -> bool:
        known = self.members().get(self.me.node)
        return known is not None and known[1].is_removed

    @property
    def is_suspended(self) -> bool:
        return self.is_removed and not self.materials.is_zeroised and is_suspension(self.members()[self.me.node][0])

    async def end_suspension(self) -> None:
        """Destroys all keys in the token of a suspended node, which was removed from the cluster but had kept its keys.

        Raises `TokenError`.
        """
        with trio.CancelScope(shield=True):
            async with self._changing_keys:
                await self.materials.zeroise()
        self._note_members()

    async def _erase_unless_suspended(self) -> None:
        if not self.is_suspended:  # Rule H4.
            await self.materials.zeroise()

    def crypto_account(self, name: str) -> Account | None:
        """Returns the identity of the crypto user that currently has this name, or None if there is no such user."""
        user = stored_user(self.store, CryptoUserFact, name)
        return None if user is None or user.is_deleted else Account(name, user.generation)

    # Rotations.

    def is_in_transition(self, *, since: int) -> bool:
        """Whether this HSM node may still trust an old CA, because the rotation that replaces the CA is unfinished.

        `since` is the old CA's position in the cluster's history of CAs, counting from 0. The result is false if this
        node took no part in that rotation or a later one, since the rotation may then have finished without it.
        """
        # Each participant switches first to the new CA, and then to new masking keys. So a participant that still uses
        # the old masking keys knows that the rotation hasn't finished.
        return self._token.masking_generation <= since and self.chain.has_taken_part(self.me.node, since=since)

    def trusts(self, node: NodeId, ca_id: bytes) -> bool:
        """Whether to accept replicated records from the peer `node`, which uses the CA with the id `ca_id`.

        A peer with the current CA is always accepted. A peer with an older CA is accepted only during an unfinished CA
        rotation in which both nodes take part. Otherwise its records could come from an attacker with the old CA's key.
        """
        if ca_id == self.chain.id or ca_id not in self.chain.ids:
            return ca_id == self.chain.id
        since = self.chain.ids.index(ca_id)
        return self.is_in_transition(since=since) and self.chain.has_taken_part(node, since=since)

    @property
    def may_create_keys(self) -> bool:
        """Whether this HSM node may create keys, which depends on whether its masking keys are still valid.

        New keys are replicated under the masking keys. Rotating the cluster's CA also replaces the masking keys, in
        case they were stolen. The old ones may wrap new keys only until the rotation has finished.
        """
        generation = self.chain.generation
        return self._token.masking_generation >= generation or self.is_in_transition(since=generation - 1)

    def check_may_create_keys(self) -> None:
        if not self.may_create_keys:
            raise HsmRefusal(HsmCode.NOT_READY, UNFINISHED_TEXT)

    async def adopt(
        self, records: Sequence[Fact], *, source: AdoptionSource | None = None, sender: NodeId | None = None
    ) -> None:
        """Switches this HSM node to the cluster's new CA after a CA rotation. Does nothing if it has switched already.

        `records` must contain the signed record of each rotation, and the full member list signed by the new CA.
        `sender` is the peer that sent the records. Raises `RecordRefused`, `HsmRefusal` or `TokenError`.
        """
        me = self.me
        if self.chain.extended(records, cluster_id=me.cluster_id) is self.chain:
            return
        is_discarding = source is not None and source.was_missed
        async with self.adoption_lock.adopting(is_discarding=is_discarding), self._changing_keys:
            chain = self.chain.extended(records, cluster_id=me.cluster_id)
            if chain is self.chain:
                return
            if sender is not None and sender not in self.others():
                raise RecordRefused("the member that has sent the rotation was removed meanwhile")
            async with self._writing:
                await self._write(
                    adoption(self.store, chain, records, cluster_id=me.cluster_id, me=me.node, source=source)
                )
                self.chain = chain
                self._note_members()
                self._index_keys()
                self.objects.reindex()
            if self.is_removed:
                await self._erase_unless_suspended()

    async def forget_set_aside(self, names: Sequence[RecordId]) -> None:
        await self._write_in_turn(StoreUpdate(settled=names))

    async def erase(self, records: Sequence[Fact]) -> None:
        """Removes records that no index refers to, without a trace. Raises `HsmRefusal`."""
        await trio.lowlevel.checkpoint()
        if records:
            await self._write_in_turn(StoreUpdate(erased=[(record.kind, record.name) for record in records]))

    async def note_masking_keys(self) -> None:
        self.held_generation = max((id_.generation for id_ in await self._token.masking_keys()), default=0)

    async def use_masking_generation(self, generation: int) -> Fact:
        """Selects the generation of the masking keys under which this HSM node wraps new keys.

        The node never goes back to an earlier generation. Returns a signed record of the one in use, for the caller to
        send to the other nodes.
        """
        record = self.sign(FactKind.MASKING_GENERATION, RECORD_NAME, version=generation)
        known = self.store.get(record.kind, record.name)
        if known is not None and known.version >= generation:
            return known
        await self.learn([record])
        return record

    # Merging records.

    async def learn(self, records: Sequence[Fact], *, sender: tuple[NodeId, bytes] | None = None) -> MergeResult:
        """Verifies and stores replicated records.

        `sender` is the sending HSM node's name and its CA's id. Raises `HsmRefusal` if that CA isn't trusted.

        If a record removes this node from the cluster, the node destroys its keys, and raises `TokenError` if that
        fails. A node that is only suspended keeps its keys.
        """
        async with self.adoption_lock.merging():
            if sender is not None and not self.trusts(*sender):
                raise HsmRefusal(HsmCode.NOT_READY, UNTRUSTED_TEXT)
            # Membership records are processed first, because their public keys verify the other records.
            return await self._learn(records)

    async def _learn(self, records: Sequence[Fact]) -> MergeResult:
        learnt = MergeResult()
        await self._keep(self._checked([record for record in records if record.kind is FactKind.MEMBER], learnt))
        if self.is_removed:
            with trio.CancelScope(shield=True):  # Removal closes the connection that delivered this record.
                await self._erase_unless_suspended()
            return learnt

        others = self._checked([record for record in records if record.kind is not FactKind.MEMBER], learnt)
        await self._keep([record for record in others if record.kind not in _KEYS and record.kind not in OBJECT_KINDS])

        # Don't import a key into the token if the same batch deletes it.
        deleted = {record.name for record in others if record.kind is FactKind.KEY_DELETED}
        keys = [
            record
            for record in others
            if record.kind is FactKind.KEY_DELETED
            or (record.kind is FactKind.KEY and record.name[:KEY_NAME_BYTES] not in deleted)
        ]
        if keys or self._ended:
            async with self._changing_keys:
                await self._keep([record for record in keys if await self._try_import_key(record, learnt)])
                await self._remove_deleted_keys(learnt)
        learnt.postponed += map(
            str, await self.objects.merge([record for record in others if record.kind in OBJECT_KINDS])
        )
        return learnt

    def sign(self, kind: FactKind, name: bytes, content: Struct | bytes = b"", *, version: int = 1) -> Fact:
        """Creates a replicated record that is signed by this HSM node, without storing it."""
        return self._signer.say(kind, name, content, version=version)

    async def say(
        self, kind: FactKind, name: bytes, content: bytes, *, leap: int = 1, along_with: Sequence[Fact] = ()
    ) -> Fact:
        """Writes a new version of a replicated record, signed by this member. Raises `RecordRefused` or `TokenError`.

        `leap` is added to the record's version number. If nodes update a record concurrently, the highest version wins,
        so a larger `leap` gives the update priority. `along_with` has further signed records, such as revocations, to
        store together with this one.
        """
        known = self.store.get(kind, name)
        record = self._signer.say(kind, name, content, version=leap if known is None else known.version + leap)
        learnt = await self.learn([record, *along_with])
        if learnt.refused:
            raise RecordRefused(learnt.refused[0])
        return record

    async def say_withheld(self, name: bytes, content: bytes) -> Fact:
        """Signs and stores a new KMIP object's record. Clients can't see the object until `release` is called."""
        record = self._signer.say(FactKind.OBJECT, name, content)
        async with self._writing:
            await self._write(StoreUpdate([record], withheld=[name]))
        return record

    async def release(self, records: Iterable[Fact]) -> None:
        """Makes the new KMIP objects among `records` visible to clients.

        Call this once another HSM node has a copy, so that clients never use an object that only one node stores.
        """
        withheld = [record for record in records if self.store.is_withheld(record)]
        if not withheld:
            return
        async with self._writing:
            own = [self.store.get(record.kind, record.name) for record in withheld if self.store.is_withheld(record)]
            # Writing the records again also gives them new sequence numbers. Peers in this AZ weren't sent the hidden
            # objects, and their replication cursors may have moved past the old numbers.
            await self._write(StoreUpdate([record for record in own if record is not None]))

    def _checked(self, records: Sequence[Fact], learnt: MergeResult) -> list[Fact]:
        checked = []
        for record in records:
            if record.kind is FactKind.ROTATION or not self._is_news(record):  # `adopt` stores rotations.
                continue
            try:
                check_record(record, cluster_id=self.me.cluster_id, key_of=self.key_of)
                self.chain.check_generation(record)
            except RecordRefused as refusal:
                log.warning("rejected an invalid signed record", fact=repr(record), reason=str(refusal))
                learnt.refused.append(str(refusal))
            else:
                checked.append(record)
        return checked

    def key_of(self, origin: str) -> bytes | None:
        """Returns the public key of a record's signer (an HSM node or the officer), or None if it is unknown."""
        if origin == OFFICER:
            return self.chain.officer_key
        known = self.store.get(FactKind.MEMBER, origin.encode())
        return None if known is None else content_of(known, MemberFact).identity_key

    def _is_news(self, record: Fact) -> bool:
        return is_news(record, self.store.get)

    async def _keep(self, records: Sequence[Fact]) -> None:
        """Writes records to disk. `records` must not contain both a key and the tombstone of that same key."""
        async with self._writing:
            news = [record for record in records if self._is_news(record)]  # Newer ones may have arrived while waiting.
            if not news:
                return
            deleted = [record.name for record in news if record.kind is FactKind.KEY_DELETED]
            made = {material_name(record): record for record in news if record.kind is FactKind.KEY}
            ended = {material: record for name in deleted for material, record in self.keys.get(name, {}).items()}
            await self._write(
                StoreUpdate(
                    news,
                    erased=[(record.kind, record.name) for record in ended.values()],
                    keys={material: self._first_state(record) for material, record in made.items()},
                )
            )
        self.objects.note_restrictions(news)
        self._note_device_key(news)
        for record in made.values():
            self._note_key(record)
        for name in deleted:
            self._ended |= self.keys.pop(name, {}).keys()
        if any(record.kind is FactKind.MEMBER for record in news):
            self._note_members()
        self._note_masking_generation()

    def _note_members(self) -> None:
        self._members = self._read_members()
        self.members_changed.set()
        self.members_changed = trio.Event()

    def _note_masking_generation(self) -> None:
        record = self.store.get(FactKind.MASKING_GENERATION, RECORD_NAME)
        self._token.masking_generation = 0 if record is None else record.version

    def _note_device_key(self, records: Iterable[Fact]) -> None:
        # Materials count too. One can reach a member, and so its backup, before the record of the adoption does.
        for record in records:
            if (serial := device_serial(record)) > self.device_serial:
                self.device_key, self.device_serial = device_key_of(record), serial

    async def note_place(self, node: NodeId, place: int) -> None:
        """Saves the replication cursor: this node has all records of the peer `node` up to sequence number `place`."""
        await self._write_in_turn(StoreUpdate(places={node: place}))

    async def _write_in_turn(self, change: StoreUpdate) -> None:
        async with self._writing:
            await self._write(change)

    async def _write(self, change: StoreUpdate) -> None:
        """Commits a change. Raises `HsmRefusal` if the disk is full; any other failure stops the node."""
        change = self.store.without_obsolete_set_aside(change)
        try:
            await self._disk.run(partial(self.store.write, change))
        except DiskFull:
            raise HsmRefusal(HsmCode.NOT_READY, "the HSM node's disk is full") from None
        self.store.remember(change)

    # Keys.

    @property
    def has_replaced_material(self) -> bool:
        """Whether a rotation, the adoption of a device key or a restore has ever called for new key material."""
        return bool(self.chain.generation or self.device_serial or self.decrypt_only)

    async def set_device_key(self, key: DeviceKey, *, entropy: Entropy) -> Fact:
        """Makes `key` the current device key. Returns the record for the other members."""
        serial = self.device_serial
        if key != self.device_key:
            # The step is random, because two concurrent adoptions of different keys must not share a serial.
            serial += 1 + int.from_bytes(entropy.random_bytes(4), "big")
        record = self.sign(FactKind.DEVICE_KEY, RECORD_NAME, key, version=serial)
        await self.learn([record])
        return record

    async def new_key(self, key: bytes, *, request_id: bytes, made_at: int, is_additional: bool = False) -> None:
        """Generates a key in the token, unless one with the name `key` exists or was deleted. Raises `TokenError`.

        With `is_additional`, this adds a version of key material to an existing key. It does nothing if this HSM node
        has already generated material for that key under the current masking keys and device key.
        """
        async with self._changing_keys:
            device_key, serial = (None, 0) if key == KMIP_KEY else (self.device_key, self.device_serial)
            name = key_record_name(key, self.me.node, self._token.masking_generation, serial)
            has_own = self.store.get(FactKind.KEY, name) is not None
            if (has_own if is_additional else key in self.keys) or self.store.get(
                FactKind.KEY_DELETED, key
            ) is not None:
                return
            self.check_may_create_keys()
            wrapped, check = await self.materials.make(name, device_key)
            fields = wrapped, check, made_at, request_id, tuple(sorted((self.me.node, *self.others())))
            content = KeyFact(*fields) if device_key is None else DeviceMaterialFact(*fields, device_key)
            await self._keep([self._signer.say(FactKind.KEY, name, content)])

    async def change_keys(
        self, materials: Iterable[bytes], change: Callable[[bytes, LocalKeyState], LocalKeyState]
    ) -> None:
        """Updates this node's local bookkeeping for keys, such as the number of encryptions that each has left.

        For each id in `materials`, `change(id, old_state)` returns the new state. Deleted keys are skipped. The new
        states are written to disk before they take effect in memory.
        """
        async with self._writing:
            known = self.store.keys
            changes = {material: change(material, known[material]) for material in materials if material in known}
            changes = {material: state for material, state in changes.items() if state != known[material]}
            if changes:
                await self._write(StoreUpdate(keys=changes))

    async def note_azs(self, material: bytes, azs: set[str]) -> tuple[str, ...]:
        """Records that HSM nodes in `azs` have stored this key material. Returns all AZs that are known to have it."""
        await self.change_keys([material], lambda _, old: replace(old, azs=tuple(sorted({*old.azs, *azs}))))
        state = self.store.keys.get(material)
        return () if state is None else state.azs

    async def note_copies(self, records: Iterable[Fact], az: str) -> None:
        """Notes that the AZ `az` now has a copy on disk of each key in `records`. Other kinds of record are ignored.

        Every HSM node tracks which AZs have each key, so this information survives the loss of the node that created
        the key.
        """
        materials = [material_name(record) for record in records if record.kind is FactKind.KEY]
        await self.change_keys(materials, lambda _, old: replace(old, azs=tuple(sorted({*old.azs, az}))))

    def without_encryptions(self) -> list[bytes]:
        """Lists the key materials for which this HSM node has no quota of encryptions yet.

        AES-GCM limits the encryptions per key, and the nodes divide that limit when a key is created. A node that
        joined later must ask its peers for part of their quotas.
        """
        spent = [material for material, state in self.store.keys.items() if not state.left and not state.used]
        return [material for material in spent if material not in self.decrypt_only]

    def _note_key(self, record: Fact) -> None:
        materials = self.keys.setdefault(record.name[:KEY_NAME_BYTES], {})
        materials[material_name(record)] = record
        self._ended.discard(material_name(record))
        maker = self._members.get(NodeId(record.origin))
        if maker is not None and maker[1].is_lost:
            self.decrypt_only.add(material_name(record))
        for material in [each for each in materials if each in self.decrypt_only]:
            materials[material] = materials.pop(material)  # Last, because materials are tried in order.

    def _first_state(self, record: Fact) -> LocalKeyState:
        content = content_of(record, KeyFact)
        left = self._encryptions_max // len(content.members) if self.me.node in content.members else 0
        maker = self.store.get(FactKind.MEMBER, record.origin.encode())
        azs = {self.me.az} if maker is None else {self.me.az, content_of(maker, MemberFact).az}
        return LocalKeyState(left, tuple(sorted(azs)))

    async def _try_import_key(self, record: Fact, learnt: MergeResult) -> bool:
        """Imports a record's key, if it has one, into the token. Returns whether the record may be stored."""
        if record.kind is FactKind.KEY and self._is_news(record):
            try:
                await self.materials.take(record)
            except TokenError as error:
                learnt.postponed.append(str(error))
                return False
        return True

    async def _remove_deleted_keys(self, learnt: MergeResult | None = None) -> None:
        """Erases from the HSM's token the material of keys whose deletion has been recorded.

        If the token fails, the error is noted in `learnt.postponed`, and the next call tries that key again. If
        `learnt` is None, the `TokenError` is raised instead.
        """
        for material in sorted(self._ended):
            try:
                await self.materials.remove(material)
            except TokenError as error:
                if learnt is None:
                    raise
                learnt.postponed.append(str(error))
                continue
            async with self._writing:
                await self._write(StoreUpdate(forgotten=[material]))
            self._ended.discard(material)
