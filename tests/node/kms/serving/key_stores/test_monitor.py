"""The region follows its HSM clusters' members, and says when it can use none of them."""

import dataclasses
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from keycluster.cluster.schema.key_stores.records import load_hsm_cluster
from keycluster.cluster.wire.hsm import GenerateRandom, Spread
from keycluster.cluster.wire.hsm_facts import OFFICER, FactKind, MemberFact
from keycluster.cluster.wire.hsm_officer import SetPassword
from keycluster.node.common.hsm_protocol.facts import RecordSigner
from keycluster.node.common.identity.pki import new_private_key
from keycluster.node.kms.serving.key_stores.monitor import KeyStoreMonitor, member_changes
from keycluster.officer.ceremony import renew_member
from tests.support.applying_context import NODE
from tests.support.node.hsm.custody import rotate
from tests.support.node.kms.serving.key_stores.tenant_region import TenantRegion, are_ready, tenant_region
from tests.support.virtual_time import unused_address


class Monitored:
    def __init__(self, region: TenantRegion) -> None:
        self.region, self.cluster = region, region.cluster
        self.sessions = region.new_sessions()
        self.monitor = KeyStoreMonitor(node=NODE, consensus=region.consensus, sessions=self.sessions, outage_after_s=0)
        self.store = region.create_store()

    @property
    def record(self):
        store = self.region.stored(self.store)
        return load_hsm_cluster(self.region.machine.state, store.account, store.cluster_id)

    async def until(self, condition) -> None:
        with trio.fail_after(30):
            while not condition():
                await self.monitor.poll()
                await trio.sleep(0.02)

    async def until_members(self, *places: int) -> None:
        wanted = {(self.cluster.members[place].node, self.cluster.members[place].address) for place in places}
        await self.until(lambda: {(member.node, member.address) for member in self.record.members} == wanted)

    async def until_ready(self, count: int) -> None:
        await self.until(lambda: are_ready(self.sessions, count))

    async def until_state(self, *state: str | None) -> None:
        await self.until(lambda: self.region.describe(self.store) == state)


@asynccontextmanager
async def monitored(folder: Path):
    async with tenant_region(folder) as region, trio.open_nursery() as nursery:
        watched = Monitored(region)
        await nursery.start(watched.sessions.run)
        assert await region.connect(watched.store) == ("CONNECTED", None)
        yield watched
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_region_follows_removals_joins_and_moves(tmp_path: Path) -> None:
    async with monitored(tmp_path) as watched:
        cluster = watched.cluster
        before = [fact for fact, _ in cluster.running[0].sharing.members().values()]
        for old, az, living in ((0, "c", (1, 2)), (1, "d", (2, 3))):
            await cluster.officer.remove(cluster.members[old].node)
            await cluster.stop(old)
            await cluster.add(az)
            await cluster.until_all_serve()
            await watched.until_members(*living)
            await watched.until_ready(2)
        await cluster.stop(3)
        config, address, officer = cluster.configs[3], unused_address(), cluster.officer
        link = dataclasses.replace(config.link, listen=address, advertised=address)
        await renew_member(dataclasses.replace(config, link=link), officer, environment=cluster.environment)
        cluster.members[3] = officer.members[-1]
        await watched.until_members(2, 3)
        assert watched.record.members[-1].address == address
        deadline = trio.current_time() + 20
        member, _ = await watched.sessions.ask_all(
            watched.store, [GenerateRandom(1)], request_ids=[], deadline=deadline
        )
        assert member == "hsm-c"

        assert member_changes(watched.record, before) == ((), ())  # From an HSM that lags.
        forged = MemberFact("x", address, b"key", "software")
        stranger = RecordSigner(cluster.cluster_id, OFFICER, new_private_key(cluster.environment.entropy))
        assert member_changes(watched.record, [stranger.say(FactKind.MEMBER, b"x", forged)]) == ((), ())
        signed = cluster.tenant.signer.say(FactKind.MEMBER, b"x", forged)
        assert member_changes(watched.record, [replace(signed, version=2)]) == ((), ())
        assert [member.node for member in member_changes(watched.record, [signed])[0]] == ["x"]


@pytest.mark.slow
async def test_the_region_follows_rotations_without_reconnecting(tmp_path: Path) -> None:
    async with monitored(tmp_path) as watched:
        cluster, retired = watched.cluster, watched.cluster.tenant
        await watched.until_ready(2)
        sessions = [each for node in cluster.running.values() for each in node.users.sessions()]
        assert len(sessions) == 2
        await rotate(cluster)
        await rotate(cluster)
        await watched.until(lambda: watched.record.trust_anchor == cluster.tenant.ca)
        after = [each for node in cluster.running.values() for each in node.users.sessions()]
        assert list(map(id, after)) == list(map(id, sessions))
        await cluster.add("c")
        await watched.until_members(0, 1, 2)
        await watched.until_ready(3)
        forged = retired.signer.say(FactKind.MEMBER, b"x", MemberFact("x", "127.0.0.1:1", b"key", "software"))
        assert member_changes(watched.record, [forged]) == ((), ())


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_state_and_status_show_an_outage_until_it_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keycluster.node.kms.serving.key_stores.member_link.PAUSE_S_MAX", 0.2)
    async with monitored(tmp_path) as watched:
        cluster = watched.cluster
        await cluster.stop(0)
        await watched.until(lambda: watched.sessions.is_ready(watched.store, avoided=["hsm-a"]))
        await watched.until_state("CONNECTED", None)
        assert not watched.monitor.warning()
        await cluster.stop(1)
        await watched.until_state("FAILED", "NETWORK_ERRORS")
        await watched.until(lambda: watched.store in watched.monitor.warning())
        await cluster.start(0)
        await watched.until_state("FAILED", "INSUFFICIENT_CLOUDHSM_HSMS")  # It waits for another member.
        await cluster.start(1)
        await watched.until_state("CONNECTED", None)
        assert not watched.monitor.warning()
        await cluster.until_all_serve()
        async with cluster.officer.any_link() as link:
            await link.ask(SetPassword("kmsuser", "unknown to the region"), Spread)
        await watched.until_state("FAILED", "INVALID_CREDENTIALS")
        watched.region.disconnect(watched.store)
        assert watched.region.describe(watched.store) == ("DISCONNECTED", None)
        assert not watched.monitor.warning()
