"""A seeded state machine over a cluster of real HSM nodes: nothing acknowledged is lost, nothing deleted comes back.

A seed fixes the sequence of steps. The members' own polling interleaves with them freely. `HSM_MODEL_SEEDS=50` runs
more seeds.
"""

import os
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from keycluster.cluster.wire.hsm import (
    KMS_USER,
    Content,
    Decrypt,
    DeleteKey,
    Encrypt,
    HsmCode,
    HsmRefusal,
    HsmRole,
    MakeKey,
    Spread,
)
from keycluster.cluster.wire.hsm_applications import Attributes, Creation, EnableApplications, GenerateKey, UseKey
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Mechanism, Usage
from keycluster.cluster.wire.hsm_mechanisms import Operation as KeyOperation
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.facts import KMIP_OBJECT
from keycluster.node.hsm.kmip.shared_objects import VersionStep
from keycluster.node.hsm.kmip.spec import Operation, ResultReason
from keycluster.node.hsm.officer import OfficerFailed
from keycluster.node.hsm.officer.ceremony import join_cluster
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.member_reports import reported_version
from keycluster.node.hsm.state.objects import Account
from tests.support.full import FULL
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.hsm.kmip.kmip_cluster import call, create, name, named

SEEDS = int(os.environ.get("HSM_MODEL_SEEDS", "30" if FULL else "3"))
STEPS = 100
LIVING_MAX = 4
REGION = ClientSession("region", b"", "", HsmRole.USER, KMS_USER, epoch=1)
OWNER, GUEST = Account("alice", 1), Account("kmip/guest")
NONCE = bytes(12)


@dataclass
class Key:
    """A key of a custom key store."""

    name: bytes
    ciphertext: bytes = b""
    is_deleted: bool = False

    def is_at(self, node: HsmNode) -> bool:
        """Whether the member's disk has the acknowledged state."""
        if self.is_deleted:
            return node.sharing.store.get(FactKind.KEY_DELETED, self.name) is not None
        return self.name in node.sharing.keys

    async def is_served(self, node: HsmNode) -> bool:
        [answer] = await node.commands.use(REGION, [Decrypt(self.name, self.ciphertext, b"")], [b""])
        assert answer == Content(self.name) or answer.code is HsmCode.KEY_NOT_FOUND, answer
        return answer == Content(self.name)

    async def delete(self, node: HsmNode) -> bool:
        return not isinstance(await node.commands.carry_out(REGION, DeleteKey(self.name), b""), HsmRefusal)


@dataclass
class Object:
    """A KMIP object."""

    uid: str
    content: object = None
    is_deleted: bool = False

    def is_at(self, node: HsmNode) -> bool:
        fact = node.sharing.store.get(FactKind.OBJECT, KMIP_OBJECT + self.uid.encode())
        return fact is not None and (not self.is_deleted or fact.version > VersionStep.DESTRUCTION)

    async def is_served(self, node: HsmNode) -> bool:
        answer = await call(node, Operation.GET, [named(self.uid)])
        assert answer.payload == self.content or answer.refusal.reason is ResultReason.ITEM_NOT_FOUND, answer
        return answer.refusal is None

    async def delete(self, node: HsmNode) -> bool:
        return (await call(node, Operation.DESTROY, [named(self.uid)])).refusal is None


@dataclass
class ApplicationKey:
    """An application key, which its owner may share with a guest."""

    name: bytes
    ciphertext: bytes
    share: Fact | None = None
    """The latest record that shares the key or revokes that."""
    is_shared: bool = False
    is_deleted: bool = False

    def is_at(self, node: HsmNode) -> bool:
        store = node.sharing.store
        if self.is_deleted:
            return store.get(FactKind.OBJECT_DELETED, self.name) is not None
        return all(store.get(kind, self.name) for kind in (FactKind.APPLICATION_OBJECT, FactKind.OBJECT_ATTRIBUTES))

    def is_share_at(self, node: HsmNode) -> bool:
        return self.share is not None and node.sharing.store.get(FactKind.KEY_SHARE, self.share.name) == self.share

    async def is_served(self, node: HsmNode) -> bool:
        is_served = await self._decrypts(node, OWNER)
        assert is_served is (self.name in await node.token.application_keys())
        if self.share is None or self.is_share_at(node):
            assert await self._decrypts(node, GUEST) is (is_served and self.is_shared)
        return is_served

    async def _decrypts(self, node: HsmNode, account: Account) -> bool:
        operation = KeyOperation(Mechanism.AES_GCM_DECRYPT, self.ciphertext, nonce=NONCE)
        [answer] = await node.application_keys.use(account, [UseKey(self.name, operation)])
        assert answer == Content(self.name) or answer.code is HsmCode.KEY_NOT_FOUND, answer
        return answer == Content(self.name)

    async def delete(self, node: HsmNode) -> bool:
        return self.is_at(node) and bool(await node.application_keys.delete(OWNER, self.name))


Item = Key | Object | ApplicationKey


class Model:
    def __init__(self, cluster: HsmCluster, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(seed)
        self.officer = cluster.officer
        self.living: dict[int, HsmNode] = dict(cluster.running)
        """Members that are neither lost nor removed. A stopped member's node reflects its disk."""
        self.items: list[Item] = []
        self.failed_names: list[str] = []
        self.failed_labels: set[str] = set()
        self.counts: Counter[str] = Counter()

    def pick(self, places) -> int | None:
        places, choice = sorted(places), self.random.random()
        return places[int(choice * len(places))] if places else None

    def serving(self) -> HsmNode | None:
        place = self.pick(place for place, node in self.cluster.running.items() if node.others.has_caught_up)
        return None if place is None else self.cluster.running[place]

    def acknowledge(self, item: Item) -> None:
        assert len({node.config.az for node in self.living.values() if item.is_at(node)}) >= 2
        self.items.append(item)
        self.counts[type(item).__name__] += 1

    # Clients.

    async def make_key(self) -> None:
        key, node = Key(self.random.randbytes(16)), self.serving()
        if node and not isinstance(await node.commands.carry_out(REGION, MakeKey(key.name), b""), HsmRefusal):
            [sealed] = await node.commands.use(REGION, [Encrypt(key.name, key.name, b"")], [b""])
            key.ciphertext = sealed.content
            self.acknowledge(key)

    async def create_object(self) -> None:
        label, node = self.random.randbytes(8).hex(), self.serving()
        if node is None:
            return
        answer = await call(node, *create(name(label)))
        if answer.refusal is not None:
            assert (await call(node, Operation.LOCATE, [name(label)])).payload == ()
            self.failed_names.append(label)
            return
        made = Object(answer.payload[-1].value)
        made.content = (await call(node, Operation.GET, [named(made.uid)])).payload
        self.acknowledge(made)

    async def generate_key(self) -> None:
        nonce, node = self.random.randbytes(16), self.serving()
        if node is None:
            return
        request = GenerateKey(Creation(nonce), KeyType.AES_256, Usage.ENCRYPT | Usage.DECRYPT, Attributes(nonce.hex()))
        # The first application key needs every member's version, which an unreachable one may not have reported.
        may_wait = node.sharing.store.link_version < 2 and any(
            reported_version(node.sharing, other) < 2 for other in node.sharing.others()
        )
        try:
            key = await node.application_keys.generate(OWNER, request)
        except HsmRefusal as refusal:
            if refusal.code is not HsmCode.TOO_FEW_COPIES and not (refusal.code is HsmCode.NOT_ENABLED and may_wait):
                raise
            self.failed_labels.add(nonce.hex())
            return
        operation = KeyOperation(Mechanism.AES_GCM_ENCRYPT, key.name, nonce=NONCE)
        [sealed] = await node.application_keys.use(OWNER, [UseKey(key.name, operation)])
        self.acknowledge(ApplicationKey(key.name, sealed.content))

    async def share(self) -> None:
        """Shares a key or revokes that, at a member that may have missed the previous update."""
        keys = [item for item in self.items if isinstance(item, ApplicationKey) and not item.is_deleted]
        at, node = self.pick(range(len(keys))), self.serving()
        if at is not None and node and (key := keys[at]).is_at(node):
            key.is_shared = not key.is_shared
            await node.application_keys.share(OWNER, key.name, GUEST, is_shared=key.is_shared)
            key.share = node.sharing.store.get(FactKind.KEY_SHARE, key.name + GUEST.name.encode())
            assert await key.is_served(node)
            self.counts["shares"] += 1

    async def delete(self) -> None:
        at, node = self.pick(at for at, item in enumerate(self.items) if not item.is_deleted), self.serving()
        if at is not None and node and await self.items[at].delete(node):
            self.items[at].is_deleted = True
            assert not await self.items[at].is_served(node)
            self.counts["deleted"] += 1

    # Faults.

    async def cut(self) -> None:
        one = self.pick(self.living)
        for other in self.living:
            if other != one and self.random.random() < 0.7:
                await self.cluster.cut(one, other)

    async def stop(self) -> None:
        if (place := self.pick(self.cluster.running)) is not None:
            await self.cluster.stop(place)

    async def start(self) -> None:
        if (place := self.pick(self.living.keys() - self.cluster.running.keys())) is not None:
            await self._start(place)

    async def _start(self, place: int) -> None:
        await self.cluster.start(place)
        self.living[place] = self.cluster.running[place]

    async def lose(self) -> None:
        place = self.pick(self.living)
        if len(self.living) == 1:
            return
        if place in self.cluster.running:
            await self.cluster.stop(place)
        gone = self.living.pop(place)
        # The only excuse: the lost member was the last holder.
        self.items = [
            item
            for item in self.items
            if not item.is_at(gone) or any(item.is_at(node) for node in self.living.values())
        ]
        self.counts["lost"] += 1

    # The officer.

    async def join(self) -> None:
        az, running = self.random.choice("abc"), self.cluster.running.values()
        if len(self.living) < LIVING_MAX and running and all(node.others.has_caught_up for node in running):
            await self._join(az)

    async def _join(self, az: str) -> None:
        cluster = self.cluster
        config = cluster.config(az, f"hsm-{len(cluster.members)}")
        await self.officer.learn_members()
        cluster.members.append(await join_cluster(config, self.officer, environment=cluster.environment))
        cluster.configs.append(config)
        await self._start(len(cluster.members) - 1)
        self.counts["joined"] += 1

    async def remove(self) -> None:
        """Removes a member that runs. The model excuses nothing for it."""
        place = self.pick(self.cluster.running)
        if place is None:
            return
        try:
            await self.officer.remove(self.cluster.members[place].node, patience_s=0.05)
        except OfficerFailed:
            self.counts["removals refused"] += 1
            return
        token = self.living.pop(place).token
        assert not await token.keys()
        assert not await token.application_keys()
        await self.cluster.stop(place)
        self.counts["removed"] += 1

    async def remove_lost(self) -> None:
        """Removes all that `status` shows as missing. That includes a removed member if all who knew of it are lost."""
        living = {node.config.node for node in self.living.values()}
        with suppress(OfficerFailed):
            await self.officer.learn_members()
            for member in self.officer.members:
                if member.node not in living:
                    await self.officer.remove(member.node, patience_s=1)

    # Checks.

    def check_held(self) -> None:
        for item in self.items:
            assert any(item.is_at(node) for node in self.living.values()), item

    async def heal(self) -> None:
        """Ends all faults, and checks every item at every member."""
        cluster = self.cluster
        cluster.cuts.clear()
        for place in self.living.keys() - cluster.running.keys():
            await self._start(place)
        self.officer.member_records.clear()
        await self.remove_lost()
        await self._until_settled()
        for item in self.items:
            for node in self.living.values():
                assert await item.is_served(node) is not item.is_deleted, (item, node.config.node)
        for node in self.living.values():
            assert self.failed_labels.isdisjoint(key.attributes.label for key in node.application_keys.objects(OWNER))
        if len(azs := {node.config.az for node in self.living.values()}) == 1:
            await self._join(min({"a", "b"} - azs))
            await self._until_settled()
        while self.failed_names:
            answer = await call(self.serving(), *create(name(self.failed_names.pop())))
            assert answer.refusal is None, answer.refusal.message
            self.counts["retried"] += 1

    async def _until_settled(self) -> None:
        await self.cluster.until_all_serve()
        await self.cluster.until(lambda: all(item.is_at(node) for item in self.items for node in self.living.values()))
        keys, nodes = [item for item in self.items if isinstance(item, ApplicationKey)], self.living.values()
        # The latest share record wins everywhere, unless it was lost with its member.
        await self.cluster.until(lambda: all(len({key.is_share_at(node) for node in nodes}) == 1 for key in keys))
        await self.cluster.until(lambda: not any(node.sharing.objects._merging.locked() for node in nodes))


WEIGHTS = {
    Model.make_key: 8, Model.create_object: 12, Model.delete: 7, Model.cut: 5, Model.stop: 2, Model.start: 3,
    Model.lose: 2, Model.join: 4, Model.remove: 4, Model.remove_lost: 1, Model.heal: 3,
    Model.generate_key: 10, Model.share: 6,
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.usefixtures("quick_polls")
async def test_nothing_acknowledged_is_lost_and_nothing_deleted_comes_back(tmp_path: Path, seed: int) -> None:
    async with hsm_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        async with cluster.officer.link(cluster.members[0]) as link:
            await link.ask(EnableApplications(), Spread)
        model = Model(cluster, seed)
        for step in random.Random(seed).choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
            print(step.__name__)
            model.officer.member_records.clear()  # Between commands, the tenant's directory keeps only `members`.
            await step(model)
            model.check_held()
        await model.heal()
        print("counts", dict(model.counts))
        assert model.counts["Key"] + model.counts["Object"] + model.counts["ApplicationKey"]
