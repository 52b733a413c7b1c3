"""A seeded state machine over a cluster of real HSM nodes.

Nothing acknowledged is lost, and nothing whose revocation was acknowledged comes back. Both must be in two AZs when
they are acknowledged, and afterwards the only excuse is the loss of their last holder.

A seed fixes the sequence of steps, which run in virtual time. One seed also runs on real sockets, where the members'
own polling interleaves with them freely. `HSM_MODEL_SEEDS=50` runs more seeds.

A new step is a method of `Model` with an entry in `WEIGHTS`; a new kind of item goes to `model_items.py`. A *scenario*
is a step that lines up faults which rarely coincide by chance. Each also runs alone, on a new cluster.
"""

import os
import random
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
import trio

from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.hsm import Encrypt, HsmCode, HsmRefusal, HsmRequest, MakeKey, Spread
from keycluster.cluster.wire.hsm_applications import (
    Attributes,
    Creation,
    EnableApplications,
    GenerateKey,
    ListObjects,
    SetCryptoUser,
    ShareKey,
    UseKey,
    certificate_name,
)
from keycluster.cluster.wire.hsm_facts import OFFICER
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Mechanism, Usage
from keycluster.cluster.wire.hsm_mechanisms import Operation as KeyOperation
from keycluster.cluster.wire.hsm_officer import RecordCertificate
from keycluster.node.common.hsm_protocol.facts import masking_generation
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.hsm.kmip.spec import Operation, ResultReason, RevocationReason
from keycluster.node.hsm.kmip.ttlv import date, text
from keycluster.node.hsm.run import HsmNode
from keycluster.node.hsm.state.certificates import ClientCertificate
from keycluster.node.hsm.state.objects import Account
from keycluster.officer import Officer, OfficerFailed, Outcome
from keycluster.officer.backup_client import fetch_backup
from keycluster.officer.ceremony import join_cluster
from keycluster.officer.journal import JournalEntry, entry_for
from keycluster.officer.link import OfficerHooks
from keycluster.officer.rotation import continue_rotation, settle_set_aside_keys, survivors_tenant
from tests.support.full import FULL
from tests.support.node.hsm.applications import PASSWORD
from tests.support.node.hsm.cluster_in_process import HsmCluster, hsm_cluster
from tests.support.node.hsm.custody import begin, lose_and_restore, send, set_recovery_key
from tests.support.node.hsm.kmip.kmip_cluster import attribute, call, create, name, named
from tests.support.node.hsm.model_items import (
    NONCE,
    ApplicationKey,
    CryptoUser,
    Item,
    Key,
    KmipActiveState,
    KmipExport,
    KmipLifetime,
    KmipObject,
    KmipPermission,
    Share,
    State,
    kmip_revoke,
    region_at,
    session_of,
    succeeds,
)
from tests.support.node.hsm.rotations import isolated_at_adoption

SEEDS = int(os.environ.get("HSM_MODEL_SEEDS", "30" if FULL else "3"))
STEPS = 120
REAL_STEPS = STEPS if FULL else 40
LIVING_MAX = 4
CLOCK_ERROR_S = 7_200
YEAR_S = 365 * 86_400


@dataclass
class Backup:
    content: bytes
    items: list[Item]
    journal: list[JournalEntry] = field(default_factory=list)
    """The officer's later commands."""


class Model:
    def __init__(self, cluster: HsmCluster, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(seed)
        self.officer = self._new_officer()
        self.living: dict[int, HsmNode] = dict(cluster.running)
        """Members that are neither lost nor removed. A stopped member's node reflects its disk."""
        self.items: list[Item] = []
        self.backup: Backup | None = None
        self.thieves: list[Officer] = []
        """Holders of the retired CAs."""
        self.completed = 0
        """The last rotation that the officer was told is complete."""
        self.failed_names: list[str] = []
        self.failed_labels: set[str] = set()
        self.counts: Counter[str] = Counter()

    async def set_up(self) -> None:
        """Creates the owner and the recipient of all application keys, who are never revoked."""
        await send(self.officer, EnableApplications())
        await set_recovery_key(self.officer, self.cluster)
        self.owner, self.guest = [session_of(await self._new_user(user)) for user in ("owner", "guest")]
        for session in (self.owner, self.guest):
            session.epoch = self.cluster.running[0].crypto_users.find(session.user).epoch
        await self.back_up()

    def _new_officer(self) -> Officer:
        def note(request: HsmRequest) -> None:
            if self.backup and (entry := entry_for(request, cluster.environment.clock.wall() // SECOND)):
                self.backup.journal.append(entry)

        cluster, hooks = self.cluster, OfficerHooks(note_request=note)
        return Officer(cluster.tenant, cluster.members, environment=cluster.environment, hooks=hooks)

    def pick(self, places) -> int | None:
        places, choice = sorted(places), self.random.random()
        return places[int(choice * len(places))] if places else None

    def pick_item(self, condition) -> Item | None:
        at = self.pick(at for at, item in enumerate(self.items) if condition(item))
        return None if at is None else self.items[at]

    def has_rotated(self, node: HsmNode) -> bool:
        return node.sharing.chain.ca == self.cluster.tenant.ca

    def rotated(self) -> list[int]:
        """Returns the running members that obey the current CA. Others will discard what they accept."""
        return [place for place, node in self.cluster.running.items() if self.has_rotated(node)]

    def serving(self) -> HsmNode | None:
        place = self.pick(place for place in self.rotated() if self.cluster.running[place].others.has_caught_up)
        return None if place is None else self.cluster.running[place]

    def keep(self, items) -> None:
        """Forgets all other items, and the shares of keys that aren't certain to exist."""
        keys = {item.name for item in items if isinstance(item, ApplicationKey) and item.state is State.LIVE}
        self.items = [item for item in items if not isinstance(item, Share) or item.key.name in keys]

    def acknowledge(self, item: Item) -> None:
        assert len({node.config.az for node in self.living.values() if item.is_at(node)}) >= 2
        self.items.append(item)
        self.counts[type(item).__name__] += 1

    def acknowledge_revocation(self, item: Item, members: Collection[str]) -> None:
        """`members` is the cluster, as the member or officer that acknowledged it knows it."""
        holders = {node.config.node: node.config.az for node in self.living.values() if item.is_revoked_at(node)}
        assert len(set(holders.values())) >= 2 or holders.keys() >= set(members), item
        item.state = State.REVOKED
        self.counts[f"{type(item).__name__} revoked"] += 1

    # Clients.

    async def make_key(self, node=None) -> None:
        key, node = Key(self.random.randbytes(16)), node or self.serving()
        if node and await succeeds(node, region_at(node), MakeKey(key.name)):
            [sealed] = await node.commands.use(region_at(node), [Encrypt(key.name, key.name, b"")], [b""])
            key.ciphertext = sealed.content
            assert min(map(masking_generation, node.sharing.keys[key.name].values())) >= self.completed
            self.acknowledge(key)

    async def create_object(self, node=None, kind=None) -> None:
        kind = kind or self.random.choice([KmipObject, KmipExport, KmipActiveState, KmipLifetime])
        dates = [] if kind is KmipObject else [attribute("Activation Date", date(0, 0))]
        label, node = self.random.randbytes(8).hex(), node or self.serving()
        if node is None:
            return
        answer = await call(node, *create(name(label), *dates))
        if answer.refusal is not None:
            assert (await call(node, Operation.LOCATE, [name(label)])).payload == ()
            self.failed_names.append(label)
            return
        made = kind(answer.payload[-1].value)
        made.content = (await call(node, Operation.GET, [named(made.uid)])).payload
        self.acknowledge(made)

    async def update_object(self) -> None:
        """Writes a new version of a KMIP object, at a member that may have missed a restriction."""
        item, node = self.pick_item(lambda item: isinstance(item, KmipPermission)), self.serving()
        if item and node:
            await call(node, Operation.ADD_ATTRIBUTE, [named(item.uid), attribute("x-note", text(0, "note"))])
            if isinstance(item, KmipExport):
                await kmip_revoke(node, item.uid, RevocationReason.KEY_COMPROMISE)

    async def generate_key(self, node=None) -> None:
        nonce, node = self.random.randbytes(16), node or self.serving()
        if node is None:
            return
        request = GenerateKey(Creation(nonce), KeyType.AES_256, Usage.ENCRYPT | Usage.DECRYPT, Attributes(nonce.hex()))
        key = await node.commands.carry_out(replace(self.owner), request, b"")
        if isinstance(key, HsmRefusal):
            assert key.code is HsmCode.TOO_FEW_COPIES or node.members.rotation_trouble(), key
            self.failed_labels.add(nonce.hex())
            return
        operation = KeyOperation(Mechanism.AES_GCM_ENCRYPT, key.name, nonce=NONCE)
        [sealed] = await node.commands.use_keys(replace(self.owner), [UseKey(key.name, operation)])
        self.acknowledge(ApplicationKey(self.owner, key.name, sealed.content))

    async def share(self, node=None, key=None) -> None:
        """Shares a key, perhaps again, at a member that may have missed the previous update."""
        key = key or self.pick_item(lambda item: isinstance(item, ApplicationKey) and item.state is State.LIVE)
        node = node or self.serving()
        if not key or not node:
            return
        share = Share(key, self.guest)
        is_repetition = share.is_at(node)  # It writes nothing, so a revocation that the member has missed stands.
        if await succeeds(node, self.owner, ShareKey(key.name, self.guest.user, True)) and not is_repetition:
            share.version, share.lifted = share.record_at(node).version, share.restrictions_at(node)
            assert await share.is_served(node)
            if any(map(share.is_revoked_at, self.living.values())):  # It lifts no revocation that it hasn't seen.
                share.state = State.REVOKING
            self.keep([*(item for item in self.items if not (isinstance(item, Share) and item.key is key)), share])
            self.counts["Share"] += 1

    async def revoke(self, kinds=(Key, KmipObject, KmipPermission, ApplicationKey)) -> None:
        item = self.pick_item(lambda item: isinstance(item, kinds) and item.state is not State.REVOKED)
        if item and (node := self.serving()):
            await self._revoke(node, item)

    async def _revoke(self, node: HsmNode, item: Item) -> None:
        was_there, item.state = item.is_at(node), State.REVOKING
        if await item.revoke(node):
            self.acknowledge_revocation(item, node.sharing.azs())
        else:
            self.counts["revocations that failed"] += 1
        if not isinstance(item, KmipExport | KmipLifetime):  # Modify Attribute has no effect without a second AZ.
            assert not (was_there and await item.is_served(node)), "it takes effect wherever it arrives"
        self.keep(self.items)

    async def unshare(self) -> None:
        await self.revoke(Share)

    # Faults.

    async def set_clocks(self) -> None:
        for machine in (OFFICER, *(node.config.node for node in self.living.values())):
            self.cluster.clock_errors_s[machine] = self.random.choice([-CLOCK_ERROR_S, 0, CLOCK_ERROR_S])

    async def cut(self) -> None:
        one = self.pick(self.living)
        for other in self.living:
            if other != one and self.random.random() < 0.7:
                await self.cluster.cut(one, other)

    async def partition(self) -> None:
        side = {place for place in self.living if self.random.random() < 0.5}
        for one in side:
            for other in self.living.keys() - side:
                await self.cluster.cut(one, other)

    async def reconnect(self) -> None:
        self.cluster.cuts.clear()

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
        if len(self.living) > 1:
            await self._lose(self.pick(self.living))
            await self._drop_stranded()

    async def _drop_stranded(self) -> None:
        """A member that missed a rotation can learn of it only from one that it knows."""
        rotated = {node.config.node for node in self.living.values() if self.has_rotated(node)}
        # A new member has no users yet if its only peer is lost before the first poll.
        if not any(node.crypto_users.find(self.guest.user) for node in self.living.values() if self.has_rotated(node)):
            await self.restore()
            return
        for place, node in list(self.living.items()):
            if not self.has_rotated(node) and rotated.isdisjoint(node.sharing.others()):
                await self._lose(place)
        # Such a member sets aside whatever only it has, and the officer confirms no certificate that only it has.
        trusted = [node for node in self.living.values() if self.has_rotated(node)]
        self.keep([item for item in self.items if any(map(item.is_held_by, trusted))])
        self.keep([item for item in self.items if not isinstance(item, CryptoUser) or self._is_accepted(item)])

    def _is_accepted(self, user: CryptoUser) -> bool:
        chain, certificate = self.cluster.tenant.chain, user.certificate.der
        return chain.issuer_of(certificate) == chain.generation or chain.has_confirmed(certificate)

    async def _lose(self, place: int) -> None:
        if place in self.cluster.running:
            await self.cluster.stop(place)
        gone = self.living.pop(place)
        self.keep([item for item in self.items if not item.is_held_by(gone) or self._is_held(item)])
        self.counts["lost"] += 1

    # The officer.

    async def _update(self, request: HsmRequest) -> Outcome | None:
        with suppress(OfficerFailed, HsmRefusal):
            return await self.officer.update(request)
        return None

    async def _new_user(self, user: str) -> ClientCertificate | None:
        """Returns the user's certificate, if both are durable."""
        certificate = ClientCertificate.read(self.cluster.new_client(certificate_name(user, 1)).certificate)
        for request in (SetCryptoUser(user, PASSWORD, is_new=True), RecordCertificate(certificate.der)):
            outcome = await self._update(request)
            if outcome is None or not outcome.is_durable:
                return None
        return certificate

    async def create_user(self) -> None:
        user, is_ended_by_deletion = self.random.randbytes(8).hex(), self.random.random() < 0.7
        if certificate := await self._new_user(user):
            self.items.append(CryptoUser(certificate, is_ended_by_deletion))
            self.counts["CryptoUser"] += 1

    async def reset_user(self) -> None:
        """Resets a user at one member, which may have missed its deletion."""
        user, place = self.pick_item(lambda item: isinstance(item, CryptoUser)), self.pick(self.cluster.running)
        if user and place is not None:
            with suppress(HsmRefusal):
                await self._reset(self.cluster.running[place], user, PASSWORD)

    async def _reset(self, node: HsmNode, user: CryptoUser, password: str) -> None:
        await self._command_at(node, SetCryptoUser(user.name, password, is_new=False))
        user.reset_at.add(node.config.node)

    async def _command_at(self, node: HsmNode, request: HsmRequest) -> None:
        """Runs a command as an officer who reaches only this member."""
        [member] = (member for member in self.cluster.members if member.node == node.config.node)
        async with self.officer.link(member) as link:
            await link.ask(request, Spread)

    async def revoke_as_officer(self, kinds=(Key, ApplicationKey)) -> None:
        item = self.pick_item(lambda item: isinstance(item, kinds) and item.state is not State.REVOKED)
        if item is None:
            return
        item.state = State.REVOKING
        self.keep(self.items)
        if outcome := await self._update(item.officers_revocation()):
            members = {member.node for member in self.officer.members}
            told = [node for node in self.living.values() if node.config.node in members - {*outcome.missing}]
            assert all(item.is_revoked_at(node) for node in told), item
            if outcome.is_durable:
                self.acknowledge_revocation(item, members)

    async def revoke_user(self) -> None:
        await self.revoke_as_officer(CryptoUser)

    async def join(self) -> None:
        az, running = self.random.choice("abc"), self.cluster.running.values()
        if len(self.living) < LIVING_MAX and self.rotated() and all(node.others.has_caught_up for node in running):
            await self._join(az)

    async def _join(self, az: str) -> None:
        cluster = self.cluster
        self.counts["joined"] += 1
        config = cluster.config(az, f"hsm-{self.counts['joined']}")
        await self.officer.learn_members()
        cluster.members.append(await join_cluster(config, self.officer, environment=cluster.environment))
        cluster.configs.append(config)
        await self._start(len(cluster.members) - 1)

    async def remove(self) -> None:
        """Removes a member that runs. The model excuses nothing for it."""
        place = self.pick(self.rotated())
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
        await self._drop_stranded()

    async def remove_lost(self) -> None:
        """Removes all that `status` shows as missing. That includes a removed member if all who knew of it are lost."""
        living = {node.config.node for node in self.living.values()}
        with suppress(OfficerFailed):
            await self.officer.learn_members()
            for member in self.officer.members:
                if member.node not in living:
                    await self.officer.remove(member.node, patience_s=1)

    async def back_up(self) -> None:
        await self.heal()
        self.backup = Backup((await fetch_backup(self.officer)).content, deepcopy(self.items))

    async def rotate(self) -> None:
        """Rotates during the current faults. If the backup that ends it fails, an earlier one remains."""
        if self.random.random() < 0.5:
            await self.cut()
        thief = Officer(self.cluster.tenant, self.cluster.members, environment=self.cluster.environment)
        with suppress(OfficerFailed, HsmRefusal):
            await begin(self.cluster, officer=self.officer)
            self.thieves.append(thief)
            self.counts["rotated"] += 1
            self.counts["missed a rotation"] += sum(not self.has_rotated(node) for node in self.living.values())
            await self._drop_stranded()
            if self.random.random() < 0.7:
                await self.resume_rotation()
                await self.use_retired_ca()

    async def resume_rotation(self) -> None:
        if self.cluster.tenant.rotations:
            with suppress(OfficerFailed):
                progress = await continue_rotation(self.officer, environment=self.cluster.environment, patience_s=0.3)
                if progress.is_complete:
                    self.completed = len(self.cluster.tenant.rotations)

    async def lose_rotation(self) -> None:
        """Loses the member that begins a rotation, before any other has learnt of it."""
        await self.heal()
        cluster, members = self.cluster, self.officer.members
        with isolated_at_adoption(cluster, self.living):
            await begin(cluster, officer=self.officer)
        [first] = self.rotated()
        await self._lose(first)
        cluster.tenant, _ = await survivors_tenant(self.officer)
        self.officer = Officer(cluster.tenant, members, environment=cluster.environment, hooks=self.officer.hooks)
        await self.reconnect()
        await cluster.until(
            lambda: all(len(node.others.reached) == len(self.living) - 1 for node in self.living.values())
        )
        await self.remove_lost()
        self.counts["lost a rotation"] += 1

    async def delay_rotation(self) -> None:
        """The member that begins a rotation stops. Meanwhile an earlier copy of the tenant directory is used."""
        await self.heal()
        cluster, retired = self.cluster, self.cluster.tenant
        with isolated_at_adoption(cluster, self.living):
            await begin(cluster, officer=self.officer)
        [first], new = self.rotated(), cluster.tenant
        await cluster.stop(first)
        await self.reconnect()
        cluster.tenant = retired
        self.officer, officer = self._new_officer(), self.officer
        with pytest.raises(OfficerFailed, match="may still take effect"):
            await self._join("a")
        for step in (self.make_key, self.create_object, self.generate_key, self.revoke):
            await step()
        cluster.tenant, self.officer = new, officer
        self.counts["delayed a rotation"] += 1
        await self.heal()

    async def use_retired_ca(self) -> None:
        """Revokes an item at the members that missed the rotation. That must not reach a member that has it."""
        holders = [node for node in self.living.values() if self.has_rotated(node)]
        item = self.pick_item(
            lambda item: item.state is State.LIVE and item.officers_revocation() and any(map(item.is_at, holders))
        )
        if not (item and self.thieves):
            return
        missed = self.cluster.tenant.chain.rotations[-1]
        for place, node in self.cluster.running.items():
            if node.config.node in missed.present and not self.has_rotated(node):
                continue  # The rotation isn't complete until this member knows of it.
            with suppress(HsmRefusal, LinkLost):
                async with self.thieves[-1].link(self.cluster.members[place]) as link:
                    await link.ask(item.officers_revocation(), Spread)
                    self.counts["commands of a retired CA"] += 1

    async def restore(self) -> None:
        """Loses all members. Everything in the backup returns, except the users that the officer revoked later."""
        backup = self.backup
        self.counts["restored"] += 1
        self.cluster.cuts.clear()
        node = f"restored-{self.counts['restored']}"
        await lose_and_restore(self.cluster, backup.content, node, later=backup.journal, tenant=self.cluster.tenant)
        self.thieves.clear()
        self.officer, self.living, self.failed_names = self._new_officer(), dict(self.cluster.running), []
        for item in self.items:
            if isinstance(item, CryptoUser) and item.state is State.REVOKED:
                assert not await item.is_served(self.living[0]), item
        # The restore locks a user that was reset or deleted later. The officer decides what becomes of it.
        named_later = {entry.subject for entry in backup.journal}
        self.keep(
            [
                item
                for item in deepcopy(backup.items)
                if not isinstance(item, CryptoUser) or named_later.isdisjoint((item.name, item.certificate.serial))
            ]
        )
        await self.heal()
        await set_recovery_key(self.officer, self.cluster, version=2**40 + self.counts["restored"])

    # Scenarios.

    async def _three_azs(self) -> list[HsmNode]:
        """Ends all faults, and returns a member of each AZ."""
        self.cluster.clock_errors_s.clear()
        await self.heal()
        for az in sorted({*"abc"} - {node.config.az for node in self.living.values()}):
            await self._join(az)
            await self._until_settled()
        return self.random.sample(list({node.config.az: node for node in self.living.values()}.values()), 3)

    async def _isolate(self, *nodes: HsmNode) -> None:
        side = {place for place, node in self.living.items() if node in nodes}
        for one in side:
            for other in self.living.keys() - side:
                await self.cluster.cut(one, other)

    async def update_after_missed_restriction(self) -> None:
        a, _, c = await self._three_azs()
        await self.create_object(a, KmipExport)
        await self._isolate(c)
        await self._revoke(a, item := self.items[-1])
        await kmip_revoke(c, item.uid, RevocationReason.KEY_COMPROMISE)
        await self.heal()

    async def unshare_after_missed_share(self) -> None:
        a, b, c = await self._three_azs()
        self.cluster.clock_errors_s[a.config.node] = CLOCK_ERROR_S
        await self.generate_key(a)
        await self._isolate(c)
        await self.share(a, key := self.items[-1])
        await succeeds(c, self.owner, ShareKey(key.name, self.guest.user, False))
        self.items[-1].state = State.REVOKED  # It isn't durable, but no member is lost.
        await self.heal()
        await self.share(b, key)
        await self.heal()

    async def revoke_with_fast_clock(self) -> None:
        a, _, _ = await self._three_azs()
        self.cluster.clock_errors_s[a.config.node] = CLOCK_ERROR_S
        await self.create_object(a, KmipActiveState)
        await self._revoke(a, self.items[-1])
        await self.heal()

    async def update_after_missed_deactivation_date(self) -> None:
        a, _, c = await self._three_azs()
        await self.create_object(a, KmipLifetime)
        item = self.items[-1]
        for node, time_s in ((a, 2**40), (c, 2**41)):
            assert await item.set_date(node, time_s)
        assert item.object_at(a).number("Deactivation Date") == 2**41, "a date can be postponed"
        await self._join(a.config.az)
        await self._until_settled()
        await self._isolate(c, self.living[max(self.living)])
        await self._revoke(a, item)
        for time_s in (2**42, 2**43):
            assert await item.set_date(c, time_s)
        await self.heal()

    async def activate_with_fast_clock(self) -> None:
        a, b, _ = await self._three_azs()
        self.cluster.clock_errors_s[a.config.node] = CLOCK_ERROR_S
        item = KmipActiveState((await call(a, *create())).payload[-1].value)
        await call(a, Operation.ACTIVATE, [named(item.uid)])
        await call(b, Operation.ADD_ATTRIBUTE, [named(item.uid), attribute("x-note", text(0, "note"))])
        self.acknowledge(item)
        await self.heal()

    async def reset_after_missed_reset(self) -> None:
        a, _, c = await self._three_azs()
        await self.create_user()
        self.cluster.clock_errors_s[c.config.node] = CLOCK_ERROR_S
        await self._isolate(c)
        await self._reset(c, user := self.items[-1], "a password that leaks")
        await self._reset(a, user, PASSWORD)
        await self.reconnect()
        await self._until_settled()
        assert not await user.logs_in(a, "a password that leaks"), "a replaced password works"
        await self.heal()

    async def reset_after_missed_deletion(self) -> None:
        a, _, c = await self._three_azs()
        await self.create_user()
        user = self.items[-1]
        user.is_ended_by_deletion = True
        await self._isolate(c)
        await self._command_at(a, user.officers_revocation())
        self.acknowledge_revocation(user, a.sharing.azs())
        self.cluster.clock_errors_s[c.config.node] = 2 * YEAR_S
        await self._reset(c, user, PASSWORD)
        self.cluster.clock_errors_s.clear()
        await self.heal()

    async def rotate_with_fast_clock(self) -> None:
        a, _, c = await self._three_azs()
        self.cluster.clock_errors_s[OFFICER] = CLOCK_ERROR_S
        await self.make_key(a)
        await self._isolate(c)
        self.thieves.append(self.cluster.officer)
        await begin(self.cluster, officer=self.officer)
        await self._drop_stranded()
        await self.resume_rotation()
        await self.use_retired_ca()
        await self.heal()

    async def remove_the_only_holders(self) -> None:
        """All members that have some keys lose power, are removed, and return."""
        a, _, c = await self._three_azs()
        await self._isolate(c)
        for step in (self.make_key, self.create_object, self.generate_key):
            await step(a)
        cluster, holders = self.cluster, [place for place, node in self.living.items() if node is not c]
        for place in holders:
            await cluster.stop(place)
            del self.living[place]
        await self.remove_lost()
        await self.reconnect()
        for place in holders:
            await cluster.start(place)
            node = cluster.running[place]
            await cluster.until(lambda node=node: node.sharing.is_removed)
            assert not await succeeds(node, region_at(node), MakeKey(bytes(16)))
            await trio.sleep(1)  # Several polls, in which it must not erase a key that c lacks.
            if place == holders[0]:
                assert await node.token.keys(), "a removed member erased the only copies"
            await self.officer.remove(node.config.node, keeps_keys=True)
            assert not await node.token.keys()
            await cluster.stop(place)
        await self.heal()

    async def search_at_a_cut_off_member(self) -> None:
        a, b, c = await self._three_azs()
        await self._isolate(c)
        await self.generate_key(a)
        key, label = self.items[-1], name(self.random.randbytes(8).hex())
        created = await call(a, *create(label))
        assert created.refusal is None
        for node in (b, c):
            located = await call(node, Operation.LOCATE, [label])
            assert located.payload or located.refusal, "a complete list lacks a key"
            page = await node.commands.carry_out(replace(self.owner), ListObjects(key.name[:-1]), b"")
            assert page.is_complete is any(each.name == key.name for each in page.objects)
            got = await call(node, Operation.GET, [created.payload[-1]])
            assert got.refusal is None or got.refusal.reason is ResultReason.GENERAL_FAILURE, "an object is denied"

    # Checks.

    def _is_held(self, item: Item) -> bool:
        return any(item.is_held_by(node) for node in self.living.values())

    def check_held(self) -> None:
        for item in self.items:
            assert self._is_held(item), item

    async def heal(self) -> None:
        """Ends all faults, and checks every item at every member."""
        cluster = self.cluster
        cluster.cuts.clear()
        for place in self.living.keys() - cluster.running.keys():
            await self._start(place)
        self.officer.member_records.clear()
        await cluster.until(lambda: all(map(self.has_rotated, self.living.values())))
        await self.remove_lost()
        await cluster.until_all_serve()
        if cluster.tenant.rotations:
            progress = await continue_rotation(self.officer, environment=cluster.environment)
            assert not progress.waiting
            for member in progress.set_aside:  # `_drop_stranded` has forgotten these keys.
                await settle_set_aside_keys(self.officer, member, keep=False)
            for node in {record.name.decode() for state in progress.set_aside.values() for record in state.unlisted}:
                await self.officer.remove(node, force=True)
        await self._until_settled()
        for item in self.items:
            if item.state is State.REVOKING:
                item.state = State.REVOKED if item.is_revoked_at(next(iter(self.living.values()))) else State.LIVE
            if isinstance(item, CryptoUser) and item.state is State.LIVE and len(item.reset_at) > 1:
                item.reset_at.clear()
                await self._reset(self.serving(), item, PASSWORD)
            for node in self.living.values():
                assert await item.is_served(node) is (item.state is State.LIVE), f"wrongly served or refused: {item}"
        for node in self.living.values():
            keys = node.application_keys.objects(Account(self.owner.user, 1))
            assert self.failed_labels.isdisjoint(key.attributes.label for key in keys)
        if len(azs := {node.config.az for node in self.living.values()}) == 1:
            await self._join(min({"a", "b"} - azs))
            await self._until_settled()
        while self.failed_names:
            answer = await call(self.serving(), *create(name(self.failed_names.pop())))
            assert answer.refusal is None, answer.refusal.message
            self.counts["retried"] += 1

    async def _until_settled(self) -> None:
        nodes = self.living.values()

        def is_settled(item: Item) -> bool:
            return all(map(item.is_held_by, nodes)) and len(set(map(item.is_revoked_at, nodes))) == 1

        await self.cluster.until_all_serve()
        with suppress(TimeoutError):
            await self.cluster.until(lambda: all(map(is_settled, self.items)))
        for item in self.items:
            assert is_settled(item), f"{type(item).__name__} isn't {item.state.name} at every member"
        await self.cluster.until(lambda: not any(node.sharing.objects._merging.locked() for node in nodes))


SCENARIOS = [
    Model.update_after_missed_restriction,
    Model.unshare_after_missed_share,
    Model.revoke_with_fast_clock,
    Model.update_after_missed_deactivation_date,
    Model.activate_with_fast_clock,
    Model.reset_after_missed_reset,
    Model.reset_after_missed_deletion,
    Model.rotate_with_fast_clock,
    Model.remove_the_only_holders,
    Model.search_at_a_cut_off_member,
]
WEIGHTS = {
    Model.make_key: 6, Model.create_object: 8, Model.generate_key: 10, Model.share: 8, Model.create_user: 6,
    Model.revoke: 8, Model.unshare: 5, Model.revoke_as_officer: 3, Model.revoke_user: 4, Model.reset_user: 3,
    Model.cut: 3, Model.partition: 3, Model.reconnect: 3, Model.stop: 2, Model.start: 3, Model.lose: 2,
    Model.join: 4, Model.remove: 3, Model.remove_lost: 1, Model.back_up: 3, Model.restore: 2, Model.heal: 2,
    Model.rotate: 3, Model.resume_rotation: 1, Model.use_retired_ca: 2, Model.lose_rotation: 1,
    Model.delay_rotation: 1, Model.update_object: 4, Model.set_clocks: 3, **dict.fromkeys(SCENARIOS, 0.25),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "steps"),
    [
        pytest.param(0, REAL_STEPS, id="real sockets"),
        *(pytest.param(seed, STEPS, id=str(seed), marks=pytest.mark.virtual_time) for seed in range(SEEDS)),
    ],
)
@pytest.mark.usefixtures("quick_polls")
async def test_nothing_acknowledged_is_lost_and_nothing_revoked_comes_back(
    tmp_path: Path, seed: int, steps: int
) -> None:
    async with hsm_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        model = Model(cluster, seed)
        await model.set_up()
        for step in random.Random(seed).choices(list(WEIGHTS), list(WEIGHTS.values()), k=steps):
            print(step.__name__)
            model.officer.member_records.clear()  # Between commands, the tenant's directory keeps only `members`.
            await step(model)
            model.check_held()
        await model.heal()
        print("counts", dict(model.counts))
        assert model.counts["Key"] + model.counts["KmipObject"] + model.counts["ApplicationKey"]


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.usefixtures("quick_polls")
async def test_scenario(tmp_path: Path, scenario) -> None:
    async with hsm_cluster(tmp_path, azs=("a", "b", "c")) as cluster:
        model = Model(cluster, 0)
        await model.set_up()
        await scenario(model)
