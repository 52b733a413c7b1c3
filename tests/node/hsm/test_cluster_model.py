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
)
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.node.hsm.ceremony import join_cluster
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.facts import KMIP_OBJECT
from keycluster.node.hsm.kmip.shared_objects import VersionStep
from keycluster.node.hsm.kmip.spec import Operation, ResultReason
from keycluster.node.hsm.officer import OfficerFailed
from keycluster.node.hsm.run import HsmNode
from tests.support.full import FULL
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.hsm.kmip.kmip_cluster import call, create, name, named

SEEDS = int(os.environ.get("HSM_MODEL_SEEDS", "30" if FULL else "3"))
STEPS = 80
LIVING_MAX = 4
REGION = ClientSession("region", b"", "", HsmRole.USER, KMS_USER, epoch=1)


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


class Model:
    def __init__(self, cluster: HsmCluster, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(seed)
        self.officer = cluster.officer
        self.living: dict[int, HsmNode] = dict(cluster.running)
        """Members that are neither lost nor removed. A stopped member's node reflects its disk."""
        self.items: list[Key | Object] = []
        self.failed_names: list[str] = []
        self.counts: Counter[str] = Counter()

    def pick(self, places) -> int | None:
        places, choice = sorted(places), self.random.random()
        return places[int(choice * len(places))] if places else None

    def serving(self) -> HsmNode | None:
        place = self.pick(place for place, node in self.cluster.running.items() if node.others.has_caught_up)
        return None if place is None else self.cluster.running[place]

    def acknowledge(self, item: Key | Object) -> None:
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
        assert not await self.living.pop(place).token.keys()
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


WEIGHTS = {
    Model.make_key: 8, Model.create_object: 12, Model.delete: 7, Model.cut: 5, Model.stop: 2, Model.start: 3,
    Model.lose: 2, Model.join: 4, Model.remove: 4, Model.remove_lost: 1, Model.heal: 3,
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.usefixtures("quick_polls")
async def test_nothing_acknowledged_is_lost_and_nothing_deleted_comes_back(tmp_path: Path, seed: int) -> None:
    async with hsm_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        model = Model(cluster, seed)
        for step in random.Random(seed).choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
            print(step.__name__)
            model.officer.member_records.clear()  # Between commands, the tenant's directory keeps only `members`.
            await step(model)
            model.check_held()
        await model.heal()
        print("counts", dict(model.counts))
        assert model.counts["Key"] + model.counts["Object"]
