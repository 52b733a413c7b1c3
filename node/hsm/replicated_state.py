"""What this HSM node knows together with the cluster's other members.

A fact is learnt in this order: it is checked, a key goes into the token, and then the fact to the disk. So what is on
the disk works, and a process that is killed in between leaves nothing that counts. A key is deleted in the reverse
order: at a start, what the disk doesn't know any more leaves the token.

A key counts once it is on disk in two AZs. Its maker has it there before it tells anybody.

A new object is *withheld* until a member in another AZ has it: clients don't see it, and it is sent to other AZs only.
So every member may serve whatever object it has and doesn't withhold.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import structlog
import trio
from msgspec.structs import replace

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, KeyFact, MemberFact
from keycluster.node.hsm.fact_store import FactStore, LocalKeyState, StoreUpdate
from keycluster.node.hsm.facts import (
    FactRefused,
    FactSigner,
    check_fact,
    content_of,
    key_fact_name,
    material_name,
    supersedes,
)
from keycluster.node.hsm.key_material import KeyMaterialStore
from keycluster.node.hsm.token.interface import Token, TokenError
from keycluster.node.hsm_link import HsmMember

ENCRYPTIONS_MAX: Final = 2**32
"""With one key and random nonces (NIST SP 800-38D, 8.3)."""
_KEYS: Final = (FactKind.KEY, FactKind.KEY_DELETED)

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """Who this node is, and by what it knows the officer."""

    cluster_id: str
    node: NodeId
    az: str
    officer_key: bytes
    """The public key of the tenant's CA."""


@dataclass(slots=True)
class MergeResult:
    """What came of facts that this node was told. Those in neither list are on its disk, or outdated."""

    refused: list[str] = field(default_factory=list)
    """Nobody may say this."""
    postponed: list[str] = field(default_factory=list)
    """The token can't take it at the moment."""


class ReplicatedState:
    """Used on the event loop alone."""

    def __init__(
        self,
        membership: MemberIdentity,
        *,
        store: FactStore,
        token: Token,
        disk: Disk,
        signer: FactSigner,
        encryptions_max: int = ENCRYPTIONS_MAX,
    ) -> None:
        self.me = membership
        self.store = store
        self.members_changed = trio.Event()
        self.keys: dict[bytes, dict[bytes, Fact]] = {}
        """Each key's materials, with the facts that they come from."""
        self.materials = KeyMaterialStore(token)
        self._disk = disk
        self._signer = signer
        self._encryptions_max = encryptions_max
        self._writing = trio.Lock()
        self._changing_keys = trio.Lock()
        self._members = self._read_members()
        for fact in store.of(FactKind.KEY):
            self._note_key(fact)
        kept = {material for materials in self.keys.values() for material in materials}
        self._ended = set(store.keys) - kept
        """Materials of deleted keys that are still to be taken out of the token."""

    async def begin(self) -> None:
        """Has the token hold what the disk says. To be called once the token works. Raises `TokenError`."""
        if self.is_removed:
            await self.materials.zeroise()
            return
        async with self._changing_keys:
            await self.materials.begin()
            for fact in list(self.store.of(FactKind.KEY)):
                if not self.materials.has(material_name(fact)):
                    await self.materials.take(fact)
            await self._take_out_deleted()

    # Members.

    def members(self) -> dict[NodeId, tuple[Fact, MemberFact]]:
        """All that ever were members, sorted."""
        return self._members

    def _read_members(self) -> dict[NodeId, tuple[Fact, MemberFact]]:
        facts = sorted(self.store.of(FactKind.MEMBER), key=lambda fact: fact.name)
        return {NodeId(fact.name.decode()): (fact, content_of(fact, MemberFact)) for fact in facts}

    def others(self) -> dict[NodeId, HsmMember]:
        """The other members that aren't removed."""
        return {
            node: HsmMember(node, member.az, member.address, member.identity_key)
            for node, (_, member) in self.members().items()
            if node != self.me.node and not member.is_removed
        }

    @property
    def is_removed(self) -> bool:
        known = self.members().get(self.me.node)
        return known is not None and known[1].is_removed

    # Learning.

    async def learn(self, facts: Sequence[Fact]) -> MergeResult:
        """Learns what is new. Facts about members come first, because the others are checked by them.

        A member that learns of its own removal destroys all its keys. Raises `TokenError` if it can't.
        """
        learnt = MergeResult()
        await self._keep(self._checked([fact for fact in facts if fact.kind is FactKind.MEMBER], learnt))
        if self.is_removed:
            with trio.CancelScope(shield=True):  # The connection that this came by ends with the membership.
                await self.materials.zeroise()
            return learnt
        others = self._checked([fact for fact in facts if fact.kind is not FactKind.MEMBER], learnt)
        await self._keep([fact for fact in others if fact.kind not in _KEYS])
        deleted = {fact.name for fact in others if fact.kind is FactKind.KEY_DELETED}
        keys = [
            fact
            for fact in others
            if fact.kind is FactKind.KEY_DELETED
            or (fact.kind is FactKind.KEY and fact.name[:KEY_NAME_BYTES] not in deleted)
        ]
        if keys or self._ended:
            async with self._changing_keys:
                await self._keep([fact for fact in keys if await self._is_taken(fact, learnt)])
                await self._take_out_deleted(learnt)
        return learnt

    async def say(self, kind: FactKind, name: bytes, content: bytes, *, leap: int = 1) -> Fact:
        """Says something that this node knows first, and remembers it. Raises `FactRefused` or `TokenError`.

        `leap`: by how much the version rises. The fact outlasts whatever others say meanwhile with a smaller one.
        """
        known = self.store.get(kind, name)
        fact = self._signer.say(kind, name, content, version=leap if known is None else known.version + leap)
        learnt = await self.learn([fact])
        if learnt.refused:
            raise FactRefused(learnt.refused[0])
        return fact

    async def say_withheld(self, name: bytes, content: bytes) -> Fact:
        """Stores a new object, withheld until `release`."""
        fact = self._signer.say(FactKind.OBJECT, name, content)
        async with self._writing:
            await self._write(StoreUpdate([fact], withheld=[name]))
        return fact

    async def release(self, facts: Iterable[Fact]) -> None:
        """Notes that another member has these records, and releases those that are withheld.

        They get a new place, because members in this AZ have read past the old one.
        """
        withheld = [fact for fact in facts if self.store.is_withheld(fact)]
        if not withheld:
            return
        async with self._writing:
            own = [self.store.get(fact.kind, fact.name) for fact in withheld if self.store.is_withheld(fact)]
            await self._write(StoreUpdate([fact for fact in own if fact is not None]))

    def _checked(self, facts: Sequence[Fact], learnt: MergeResult) -> list[Fact]:
        checked = []
        for fact in facts:
            if not self._is_news(fact):
                continue
            try:
                check_fact(fact, cluster_id=self.me.cluster_id, key_of=self._key_of)
            except FactRefused as refusal:
                log.warning("a fact is refused", fact=repr(fact), reason=str(refusal))
                learnt.refused.append(str(refusal))
            else:
                checked.append(fact)
        return checked

    def _key_of(self, origin: str) -> bytes | None:
        if origin == OFFICER:
            return self.me.officer_key
        known = self.store.get(FactKind.MEMBER, origin.encode())
        return None if known is None else content_of(known, MemberFact).identity_key

    def _is_news(self, fact: Fact) -> bool:
        if fact.kind is FactKind.KEY and self.store.get(FactKind.KEY_DELETED, fact.name[:KEY_NAME_BYTES]):
            return False
        return supersedes(fact, self.store.get(fact.kind, fact.name))

    async def _keep(self, facts: Sequence[Fact]) -> None:
        """Brings facts to the disk. A key and its deletion don't come together."""
        async with self._writing:
            news = [fact for fact in facts if self._is_news(fact)]  # Others may have come while this waited.
            if not news:
                return
            deleted = [fact.name for fact in news if fact.kind is FactKind.KEY_DELETED]
            made = {material_name(fact): fact for fact in news if fact.kind is FactKind.KEY}
            ended = {material: fact for name in deleted for material, fact in self.keys.get(name, {}).items()}
            await self._write(
                StoreUpdate(
                    news,
                    erased=[(fact.kind, fact.name) for fact in ended.values()],
                    keys={material: self._first_state(fact) for material, fact in made.items()},
                )
            )
        for fact in made.values():
            self._note_key(fact)
        for name in deleted:
            self._ended |= self.keys.pop(name, {}).keys()
        if any(fact.kind is FactKind.MEMBER for fact in news):
            self._members = self._read_members()
            self.members_changed.set()
            self.members_changed = trio.Event()

    async def note_place(self, node: NodeId, place: int) -> None:
        """Notes that all is known that this member had up to this place."""
        async with self._writing:
            await self._write(StoreUpdate(places={node: place}))

    async def _write(self, change: StoreUpdate) -> None:
        """Raises `HsmRefusal` if there is no room. Any other failure ends the node."""
        try:
            await self._disk.run(partial(self.store.write, change))
        except DiskFull:
            raise HsmRefusal(HsmCode.NOT_READY, "the HSM node's disk is full") from None
        self.store.remember(change)

    # Keys.

    async def new_key(self, key: bytes, *, request_id: bytes, made_at: int, is_additional: bool = False) -> None:
        """Makes a key, unless there is one of this name or was one. Raises `TokenError`.

        `is_additional`: adds this member's own material to an existing key, unless it has one.
        """
        async with self._changing_keys:
            has_own = self.store.get(FactKind.KEY, key_fact_name(key, self.me.node)) is not None
            if (has_own if is_additional else key in self.keys) or self.store.get(
                FactKind.KEY_DELETED, key
            ) is not None:
                return
            wrapped, check = await self.materials.make(key, self.me.node)
            content = KeyFact(wrapped, check, made_at, request_id, tuple(sorted((self.me.node, *self.others()))))
            await self._keep([self._signer.say(FactKind.KEY, key_fact_name(key, self.me.node), content)])

    async def change_keys(
        self, materials: Iterable[bytes], change: Callable[[bytes, LocalKeyState], LocalKeyState]
    ) -> None:
        """Changes what this node knows of keys, on the disk first. Leaves out those that were deleted."""
        async with self._writing:
            known = self.store.keys
            changes = {material: change(material, known[material]) for material in materials if material in known}
            changes = {material: state for material, state in changes.items() if state != known[material]}
            if changes:
                await self._write(StoreUpdate(keys=changes))

    async def note_azs(self, material: bytes, azs: set[str]) -> tuple[str, ...]:
        """Notes where else a key is on disk. Returns all AZs that are known to have it."""
        await self.change_keys([material], lambda _, old: replace(old, azs=tuple(sorted({*old.azs, *azs}))))
        state = self.store.keys.get(material)
        return () if state is None else state.azs

    async def note_copies(self, facts: Iterable[Fact], az: str) -> None:
        """Notes that another member in this AZ has these facts on its disk. The one that made a key may be lost."""
        materials = [material_name(fact) for fact in facts if fact.kind is FactKind.KEY]
        await self.change_keys(materials, lambda _, old: replace(old, azs=tuple(sorted({*old.azs, az}))))

    def without_encryptions(self) -> list[bytes]:
        """Keys that were made before this node was a member: others have to share their encryptions with it."""
        return [material for material, state in self.store.keys.items() if not state.left and not state.used]

    def _note_key(self, fact: Fact) -> None:
        self.keys.setdefault(fact.name[:KEY_NAME_BYTES], {})[material_name(fact)] = fact

    def _first_state(self, fact: Fact) -> LocalKeyState:
        content = content_of(fact, KeyFact)
        left = self._encryptions_max // len(content.members) if self.me.node in content.members else 0
        maker = self.store.get(FactKind.MEMBER, fact.origin.encode())
        azs = {self.me.az} if maker is None else {self.me.az, content_of(maker, MemberFact).az}
        return LocalKeyState(left, tuple(sorted(azs)))

    async def _is_taken(self, fact: Fact, learnt: MergeResult) -> bool:
        """Puts a key into the token. Returns whether its fact may go to the disk."""
        if fact.kind is FactKind.KEY and self._is_news(fact):
            try:
                await self.materials.take(fact)
            except TokenError as error:
                learnt.postponed.append(str(error))
                return False
        return True

    async def _take_out_deleted(self, learnt: MergeResult | None = None) -> None:
        """Takes keys out of the token whose facts were erased. Raises `TokenError`, or notes it in `learnt`."""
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
