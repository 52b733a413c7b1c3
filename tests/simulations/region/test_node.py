"""A simulated node: the cause of each exit is checked, and a dead node has no further effects."""

import random

import pytest
import trio

from keycluster.cluster.environment import DialError
from keycluster.cluster.types import SECOND, NodeId
from keycluster.simulations.disk import DiskGone
from keycluster.simulations.region.node import ExpectedExit, NodeState, SimNode
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.trace import EventKind, Trace
from tests.support.simulations.region.quiet_region import in_region

N0, N2 = NodeId("n0"), NodeId("n2")


async def write(region: SimRegion) -> None:
    await region.operate("CreateAccessKey", account="123456789012")


def test_node_that_crashed_comes_back_with_what_it_had() -> None:
    """Its disk has every acknowledged write, and the others continued without it."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N0]
        await write(region)
        node.crash()
        assert (node.state, node.running) == (NodeState.DOWN, None)
        await write(region)
        node.start()
        await region.until(lambda: node.serves)
        assert node.lives == 2
        assert region.checks.failures == []

    in_region(body)


def test_node_that_is_killed_keeps_unsynced_writes() -> None:
    """The process dies, but its kernel keeps running."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N0]
        node.disk.write_at(node.config.data / "note", 0, b"not synced")
        node.kill()
        assert node.disk.read(node.config.data / "note") == b"not synced"
        node.start()
        await region.until(lambda: node.serves)

    in_region(body)


def test_dead_node_reaches_neither_disk_nor_network() -> None:
    """A killed process's actions while it unwinds have no effect."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N0]
        environment = node.environment("of the dead")
        node.crash()
        for reach in (
            lambda: environment.disk.replace(node.config.data / "note", b"late"),
            lambda: environment.disk.remove(node.config.data / "node.sealed"),
            lambda: environment.disk.size(node.config.data / "node.sealed"),
        ):
            with pytest.raises(DiskGone):
                reach()
        with pytest.raises(DialError):
            await region.network.of("c").dial_native(node.config.native.advertised, client_ca=None)
        await node.is_gone()

    in_region(body)


async def until_it_serves(region: SimRegion, node: SimNode) -> None:
    await region.until(lambda: node.serves)


def test_node_crashes_in_the_midst_of_a_write() -> None:
    """It can crash at any disk operation. It comes back, and that isn't a finding."""

    async def body(region: SimRegion) -> None:
        for operations in range(0, 12, 3):
            node = region.leader() or region.nodes[N0]
            crashed = trio.Event()
            node.crash_at_write(operations, crashed.set)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write, region)
                await crashed.wait()
            assert node.disk.counts.crashes
            node.start()
            await until_it_serves(region, node)
        assert region.checks.failures == []

    in_region(body)


def test_node_told_to_stop_hands_over_and_is_started_again() -> None:
    """This models systemd."""

    async def body(region: SimRegion) -> None:
        node = region.leader()
        assert node is not None
        node.stop()
        await region.until(lambda: node.state is NodeState.DOWN)
        await region.until(lambda: region.leader() not in (None, node))
        await region.until(lambda: node.serves)

    in_region(body)


def test_paused_node_takes_no_step_and_goes_on() -> None:
    """The pause outlasts its leases, so it doesn't serve until it renews them."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N2]
        node.pause()
        applied = node.running.member.replica.applied_index if node.running else None
        await write(region)
        await trio.sleep(2)
        assert node.running is not None
        assert (node.running.member.replica.applied_index, node.serves) == (applied, False)
        node.resume()
        await region.until(lambda: node.serves)
        assert region.checks.failures == []

    in_region(body)


def flip_some(node: SimNode, name: str) -> None:
    """Flips bytes throughout one of the node's files."""
    rng = random.Random(1)
    path = next(path for path in node.disk.files() if path.name == name)
    for _ in range(200):
        node.disk.flip(path, rng.randrange(node.disk.size(path)))


@pytest.mark.parametrize("excused", [True, False])
def test_node_with_changed_bytes_refuses_to_go_on(excused: bool) -> None:
    """The same exit without injected damage is a finding. Either way, it isn't restarted from that disk."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N2]
        node.crash()
        flip_some(node, "state.db")
        if excused:
            node.rotten.add(next(path for path in node.disk.files() if path.name == "state.db"))
        node.start()
        await region.until(lambda: node.state is NodeState.BROKEN)
        assert [failure.checker for failure in region.checks.failures] == ([] if excused else ["endings"])
        node.start()
        assert node.state is NodeState.BROKEN
        await write(region)

    in_region(body)


def test_node_without_its_seal_stays_down_until_it_is_back() -> None:
    """Its start is retried repeatedly."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N2]
        path = node.config.seal.path
        assert path is not None
        seal = node.disk.files()[path]
        node.crash()
        node.disk.remove(path)
        node.excuses.add(ExpectedExit.NO_SEAL)
        node.start()
        await region.until(lambda: node.lives >= 3)
        assert not node.serves
        node.disk.put(path, seal)
        await region.until(lambda: node.serves)
        assert region.checks.failures == []

    in_region(body)


def test_node_whose_disk_is_full_waits_for_room() -> None:
    """A full disk doesn't count as damage."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N2]
        node.disk.bytes_max = node.disk.bytes_used()
        while node.serves:
            await write(region)
        await trio.sleep(5)
        assert node.state is NodeState.UP
        node.disk.bytes_max = None
        await region.until(lambda: node.serves)
        assert node.lives == 1
        assert region.checks.failures == []

    in_region(body)


def test_what_nodes_do_is_in_the_trace() -> None:
    """The trace has starts and exits, leadership, serving, applied entries and log lines."""
    trace = Trace(keep=True)

    async def body(region: SimRegion) -> None:
        await write(region)
        region.nodes[N0].crash()
        await trio.sleep(3)

    in_region(body, trace=trace)
    seen = {record.what for record in trace.records()}
    assert {
        EventKind.STARTS,
        EventKind.LEADS,
        EventKind.SERVES,
        EventKind.APPLIES,
        EventKind.SETTLED,
        EventKind.CRASHES,
        "info",
    } <= seen
    assert all(record.at_ns < 60 * SECOND for record in trace.records())


@pytest.mark.parametrize("rotten", ["log.db", "state.db-wal", "seal.key"])
def test_changed_bytes_excuse_what_they_can_lead_to_only(rotten: str) -> None:
    """A seal that doesn't open is a finding if the damage was in another file."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N2]
        node.crash()
        flip_some(node, "seal.key")
        node.rotten.update(path for path in node.disk.files() if path.name == rotten)
        node.start()
        with trio.fail_after(20):
            await region.until(lambda: node.lives > 1 and node.state is not NodeState.UP)
        assert [failure.checker for failure in region.checks.failures] == ([] if rotten == "seal.key" else ["endings"])

    in_region(body)


def test_node_whose_disk_failed_is_excused_until_it_has_ended() -> None:
    """It may briefly keep serving from memory after the failure."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N2]
        node.excuses.add(ExpectedExit.DISK_FAILS)
        node.disk.syncs_fail_next = 1
        node.on_disk_failure = node.has_served
        await write(region)
        await region.until(lambda: node.state is NodeState.DOWN)
        assert not region.checks.failures
        node.start()
        await region.until(lambda: node.serves)
        assert node.excuses == set()

    in_region(body)


def test_excuses_end_when_a_node_serves_again() -> None:
    """The exception is database pages that may still be unread, until a snapshot replaces them."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[N2]
        data = node.config.data
        node.crash()
        node.excuses |= {ExpectedExit.OLD_DISK, ExpectedExit.DISK_FAILS}
        node.rotten |= {data / "node.sealed", data / "log" / "log.db-wal", data / "state" / "state.db"}
        node.start()
        await region.until(lambda: node.serves)
        await write(region)
        assert node.excuses == set()
        assert node.rotten == {data / "state" / "state.db"}
        node.has_new_state()
        assert node.rotten == set()

    in_region(body)
