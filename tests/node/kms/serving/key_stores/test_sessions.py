"""HSM sessions follow the store's password, HSMs and connection state."""

from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.schema.key_stores.records import hsm_cluster_row, load_hsm_cluster
from keycluster.cluster.schema.records import Table
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.kms.serving.key_stores import member_link
from keycluster.node.kms.serving.key_stores.member_link import LinkState
from keycluster.node.kms.serving.key_stores.sessions import NoHsmReady
from tests.support.context_on_memory import ACCOUNT
from tests.support.node.kms.serving.key_stores.region_with_store import STORE, RegionWithStore, region_with_store


def states(region: RegionWithStore) -> dict[str, LinkState]:
    return {hsm.member: hsm.state for hsm in region.key_stores.statistics()}


@pytest.mark.slow
async def test_sessions_follow_the_store(tmp_path: Path) -> None:
    """An HSM that leaves the cluster loses its link, and the other keeps its own."""
    async with region_with_store(tmp_path) as region:
        row = hsm_cluster_row(ACCOUNT, region.cluster.cluster_id)
        registered = load_hsm_cluster(region.state, ACCOUNT, region.cluster.cluster_id)
        assert registered is not None
        region.put(Table.HSM_CLUSTERS, row, replace(registered, members=registered.members[1:]))
        await region.cluster.until(lambda: states(region) == {"hsm-b": LinkState.READY})
        region.put(Table.HSM_CLUSTERS, row, registered)
        await region.until_ready()
        region.disconnect()
        await region.cluster.until(lambda: states(region) == {})


@pytest.mark.slow
async def test_health_shows_a_partition_and_a_member_that_is_down(tmp_path: Path) -> None:
    async with region_with_store(tmp_path) as region:
        await region.cluster.cut(0, 1)
        a, b = await region.key_stores.health(STORE)
        assert (a.trouble, a.unreached, b.trouble, b.unreached) == (None, ("hsm-b",), None, ("hsm-a",))
        await region.cluster.stop(1)
        a, b = await region.key_stores.health(STORE)
        assert (bool(a.counts), bool(b.counts), bool(b.trouble)) == (True, False, True)


@pytest.mark.slow
async def test_wrong_password_does_not_lock_kmsuser(tmp_path: Path) -> None:
    """Each HSM may refuse it once. The next try comes much later, or with a new Connect."""
    async with region_with_store(tmp_path) as region:
        region.disconnect()
        await region.cluster.until(lambda: states(region) == {})
        region.add_store(STORE, password="not the password")
        await region.until_states({LinkState.AWAY: 2})
        assert all("password" in hsm.trouble.lower() for hsm in region.key_stores.statistics())
        region.disconnect()
        region.add_store(STORE)
        await region.until_ready()


@pytest.mark.slow
async def test_a_rolling_restart_leaves_no_request_without_an_hsm(tmp_path: Path, monkeypatch) -> None:
    """The first HSM is back, but this node is still pausing before its next attempt when the second one stops."""
    monkeypatch.setattr(member_link, "PAUSE_S_MIN", 600)
    monkeypatch.setattr(member_link, "PAUSE_S_MAX", 600)
    async with region_with_store(tmp_path) as region:
        for place, stopped, running in ((0, "hsm-a", "hsm-b"), (1, "hsm-b", "hsm-a"), (0, "hsm-a", "hsm-b")):
            await region.cluster.stop(place)
            await region.cluster.until(lambda stopped=stopped: states(region)[stopped] is LinkState.AWAY)
            await region.key_stores.until_ready(STORE, deadline=trio.current_time() + 20)
            assert states(region)[running] is LinkState.READY
            await region.cluster.start(place)
            await region.cluster.until_all_serve()


@pytest.mark.slow
async def test_hsms_that_are_all_down_are_dialled_with_backoff(tmp_path: Path, monkeypatch) -> None:
    """Losing the last HSM causes one more attempt at the other. Neither its failure nor a request causes another."""
    monkeypatch.setattr(member_link, "PAUSE_S_MIN", 600)
    monkeypatch.setattr(member_link, "PAUSE_S_MAX", 600)
    async with region_with_store(tmp_path) as region:
        await region.cluster.stop(0)
        await region.until_states({LinkState.AWAY: 1})
        await region.cluster.stop(1)
        await region.until_states({LinkState.AWAY: 2})
        for _ in range(20):
            with pytest.raises(NoHsmReady):
                await region.key_stores.until_ready(STORE, deadline=trio.current_time() + 20)
            assert set(states(region).values()) == {LinkState.AWAY}
            await trio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("steady_s", [600, 0], ids=["away", "connecting"])
async def test_a_redial_isnt_lost_on_an_attempt_that_has_already_begun(tmp_path: Path, monkeypatch, steady_s) -> None:
    """The attempt began while the first HSM's machine was off, and fails only after the second HSM has stopped."""

    class LinkBackoff(Backoff):
        """Lets the test lengthen the links' pauses, and leave the HSMs' own as they are."""

    attempts, fail = [], trio.Event()
    connected = member_link.connected

    @asynccontextmanager
    async def fail_first_attempt_late(member, **how):
        attempts.append(member.node)
        if len(attempts) == 1:
            await fail.wait()
            raise LinkLost("no route to host")
        async with connected(member, **how) as link:
            yield link

    monkeypatch.setattr(member_link, "Backoff", LinkBackoff)
    monkeypatch.setattr(member_link, "STEADY_S", steady_s)
    monkeypatch.setattr(member_link, "CONNECT_S_MAX", 600)
    async with region_with_store(tmp_path) as region:
        monkeypatch.setattr(member_link, "connected", fail_first_attempt_late)
        await region.cluster.stop(0)
        await region.cluster.until(lambda: attempts == ["hsm-a"])
        monkeypatch.setattr(LinkBackoff, "take", lambda backoff: 600)
        await region.cluster.start(0)
        await region.cluster.until_all_serve()
        await region.cluster.stop(1)
        await region.cluster.until(lambda: states(region)["hsm-b"] is LinkState.AWAY)
        fail.set()
        await region.key_stores.until_ready(STORE, deadline=trio.current_time() + 20)
        assert states(region)["hsm-a"] is LinkState.READY
