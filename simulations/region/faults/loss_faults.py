"""Faults in which a disk loses data: bit rot, and rollback to an old copy.

A region of 2f + 1 voters survives f lost disks if every majority still includes a disk with all committed entries.
After such a fault, no other fault begins until the node either serves or refuses to.

Before bit rot, the nemesis waits until all members have caught up. It doesn't wait before a rollback, because the old
copy would then lack nothing. Other faults continue, uncommitted entries may be lost, and members may lag as long as a
majority without the victim has all committed entries. Only votes must be settled: others can't know of a forgotten
vote, so all voters must be following one leader.
"""

import random
from functools import partial

import trio

from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.types import SECOND
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.checks.rot import commits_lost
from keycluster.simulations.region.faults.member_faults import VOTERS_MIN, replace
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.region.faults.node_faults import NO_LOG_KEPT
from keycluster.simulations.region.node import ExpectedExit, NodeState, SimNode
from keycluster.simulations.region.region import SimRegion

CALM_S_MAX = 8.0
CLEAR_S_MAX = 15.0
SNAPSHOT_CHANCE = 0.4  # Chance that bit rot hits a snapshot in transit, not a stopped node's files.
SNAPSHOT = "snapshot.in"


def bit_rot(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    node = nemesis.victim(rng)
    if node is not None and rng.random() < SNAPSHOT_CHANCE:
        return _rot_snapshot(nemesis, fault, node)
    if node is None or not can_be_spared(nemesis, node):
        return None
    nemesis.in_background(partial(_rot, nemesis, fault, node, rng))
    return node.name


def rolled_back(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Rolls a node's disk back to an older copy, as restoring a backup of the machine would."""
    node = nemesis.victim(rng)
    if node is None or not can_be_spared(nemesis, node):
        return None
    nemesis.in_background(partial(_roll_back, nemesis, fault, node, rng))
    return node.name


def _rot_snapshot(nemesis: Nemesis, fault: Fault, node: SimNode) -> str:
    """Keeps a node down while the others compact their logs, then corrupts the snapshot that it receives.

    The snapshot must be rejected and a new one created.
    """
    node.disk.on_rot = partial(nemesis.springs, fault)
    node.disk.rots_next = SNAPSHOT

    def disarm() -> None:
        node.disk.rots_next = None

    nemesis.arm(fault, disarm)
    node.crash("crash before a rotten snapshot")
    nemesis.start_after(node, fault.for_ns)
    others = [other for other in nemesis.region.nodes.values() if other is not node and other.running is not None]
    for other in others:
        if other.running is not None:
            other.running.member.driver.retention = NO_LOG_KEPT

    def end() -> None:
        for other in others:
            if other.running is not None:
                other.running.member.driver.retention = other.retention

    nemesis.lasts(fault, end)
    return f"the next snapshot of {node.name}"


async def _rot(nemesis: Nemesis, fault: Fault, node: SimNode, rng: random.Random) -> None:
    if not await calm(nemesis, node):
        return
    node.crash("crash before bit rot")
    files = {path: content for path, content in node.disk.files().items() if content}
    path = rng.choice(sorted(files))
    offset = rng.randrange(len(files[path]))
    node.disk.flip(path, offset, 1 << rng.randrange(8))
    nemesis.took_effect(fault)
    nemesis.note("bit-rot", f"{node.name}: {path.name} at {offset} of {len(files[path])}")
    lost = commits_lost(files[path], node.disk.files()[path]) if path.name.endswith("-wal") else 0
    if lost > 1:
        nemesis.region.checks.found("damage", f"{node.name}: {lost} commits of {path.name} would be gone unnoticed")
    node.rotten.add(path)
    await until_clear(nemesis, node, fault.for_ns)


async def _roll_back(nemesis: Nemesis, fault: Fault, node: SimNode, rng: random.Random) -> None:
    copy = node.disk.files()
    lives = node.lives
    await trio.sleep(rng.uniform(0.2, 4))
    if node.lives != lives and rng.random() < 0.5:
        copy = node.disk.files()  # Sometimes use a copy from after the restart instead.
        await trio.sleep(rng.uniform(0.2, 2))
    if not await _until_others_can_do_without(nemesis, node):
        return
    nemesis.doubtful = node
    node.crash("crash before its roll-back")
    seal = node.config.seal.path
    if seal is not None:  # The seal is kept off this disk, and may have been missing when it was copied.
        copy[seal] = node.disk.files()[seal]
    is_older = copy != node.disk.files()
    node.disk.fill(copy)
    if is_older:
        nemesis.took_effect(fault)
    nemesis.note("rolled-back", node.name)
    node.excuses.add(ExpectedExit.OLD_DISK)
    await until_clear(nemesis, node, fault.for_ns)


async def _until_others_can_do_without(nemesis: Nemesis, node: SimNode) -> bool:
    """Waits until the region can spare the node. Returns False on timeout."""

    def can_they() -> bool:
        return nemesis.may_strike and node.state is NodeState.UP and _others_have_what_is_committed(nemesis, node)

    with trio.move_on_after(CALM_S_MAX):
        await nemesis.region.until(lambda: nemesis.is_over or can_they())
    return can_they()


def _others_have_what_is_committed(nemesis: Nemesis, node: SimNode) -> bool:
    """Whether a majority without the node has all committed entries, and no membership change or election can be in
    progress."""
    region, running, leader = nemesis.region, node.running, nemesis.region.leader()
    members = region.membership()
    if running is None or leader is None or members is None or members.is_joint or node.name not in members.members:
        return False
    if not _enough_stay(region, members):
        return False
    term = running.member.stores.log.hard_state.term
    committed = max(each.running.member.replica.core.commit_index for each in region.up() if each.running is not None)
    keepers = 0
    for name in members.voters:
        other = region.nodes[name].running if name in region.nodes else None
        if other is None or other.member.replica.core.membership != members:
            return False
        if (other.member.replica.core.term, other.member.replica.core.leader) != (term, leader.name):
            return False
        keepers += name != node.name and other.member.stores.log.last_index >= committed
    return keepers > len(members.voters) // 2


def can_be_spared(nemesis: Nemesis, node: SimNode) -> bool:
    """Whether the region can survive losing the node's data: all voters are up, enough would remain, and no other disk
    has lost data."""
    members = nemesis.region.membership()
    if nemesis.doubtful is not None or members is None or not _enough_stay(nemesis.region, members):
        return False
    return all(
        name in nemesis.region.nodes and nemesis.region.nodes[name].state is NodeState.UP for name in members.voters
    )


def _enough_stay(region: SimRegion, members: Membership) -> bool:
    """Whether the region can spare a node even after the requested removals, which may happen at any moment."""
    return len(set(members.voters) - region.removed) >= VOTERS_MIN


async def calm(nemesis: Nemesis, node: SimNode) -> bool:
    """Ends all active faults, blocks new ones, and waits until the region can spare the node. Returns False on
    timeout."""
    if nemesis.doubtful is not None:
        return False
    nemesis.doubtful = node
    nemesis.end_all()
    with trio.move_on_after(CALM_S_MAX):
        while not nemesis.is_over:
            await nemesis.region.until(lambda: nemesis.is_over or _others_have_all(nemesis, node))
            if not nemesis.is_over and _others_have_all(nemesis, node):
                return True
    nemesis.doubtful = None
    return False


def _others_have_all(nemesis: Nemesis, node: SimNode) -> bool:
    """Whether all voters serve in the same term and have at least the node's log, and no membership change is in
    progress."""
    region, running = nemesis.region, node.running
    members = region.membership()
    if running is None or members is None or members.is_joint or not _enough_stay(region, members):
        return False
    for name in members.voters:
        other = region.nodes[name].running
        if other is None or not region.nodes[name].serves or other.member.replica.core.membership != members:
            return False
        if other.member.replica.core.term != running.member.replica.core.term:
            return False
        if other.member.stores.log.last_index < running.member.stores.log.last_index:
            return False
    return True


async def until_clear(nemesis: Nemesis, node: SimNode, down_ns: int) -> None:
    """Restarts the node and waits until it either serves or refuses to run. If it refuses, it is replaced."""
    nemesis.start_after(node, down_ns)
    with trio.move_on_after(CLEAR_S_MAX + down_ns / SECOND):
        await nemesis.region.until(lambda: node.serves or node.state is NodeState.BROKEN)
    nemesis.doubtful = None
    if node.state is NodeState.BROKEN:
        await replace(nemesis, node)


LOSS_STRIKES: dict[FaultKind, Strike] = {FaultKind.BIT_ROT: bit_rot, FaultKind.ROLLED_BACK: rolled_back}
