"""Faults of machines and processes: crashes, pauses, clocks and disks. `nemesis.py` describes how they are injected."""

import random
from collections.abc import Callable
from functools import partial

from keycluster.cluster.cluster_time import OBSERVATION_NS_MAX
from keycluster.cluster.types import SECOND, LogIndex
from keycluster.node.kms.upkeep.consensus.raft_driver import LogRetention
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.environment.clock import DRIFT_PPM_MAX
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike, names
from keycluster.simulations.region.node import ExpectedExit, SimNode, WatchedNode

STEPS_MAX = 600  # The process crashes or pauses within this many steps, about half a second of work.
WRITES_MAX = 60  # The machine crashes within this many disk operations, about ten commits.
SMALL_JUMP_NS_MAX = 8 * SECOND  # Below the offset at which a node warns (security.md, 6).
LARGE_JUMPS_NS = tuple(hours * 3_600 * SECOND for hours in (-24 * 400, -30, -1, 1, 30, 24 * 9, 24 * 40, 24 * 400))
SLOW_S_MAX = 0.25
FULL_BYTES_MAX = 64 * 1024  # The most free space left on a disk that is about to fill up.
ONCE_CHANCE = 0.5  # Chance that a disk error affects only one sync.
NO_LOG_KEPT = LogRetention(kept=0, kept_longest=0, slack=1)
STOP_S_MAX = 20.0  # systemd's TimeoutStopSec, shortened: a node that hasn't stopped by then is killed.
BACK_CHANCE = 0.3  # Chance that nodes are downgraded to the older release, if that is still possible.


def crash(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    return _crash(nemesis, fault, nemesis.victim(rng))


def crash_all(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """A power cut: all machines crash at the same instant, and restart one by one."""
    up = nemesis.region.up()
    for node in up:
        node.crash()
        nemesis.start_after(node, int(fault.for_ns * rng.random()))
    return names(up) or None


def crash_at_step(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    return _at_step(nemesis, fault, rng, lambda node: _crash(nemesis, fault, node))


def pause_before_output(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    return _at_step(nemesis, fault, rng, lambda node: _pause(nemesis, fault, node))


def crash_at_write(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    node = nemesis.victim(rng)
    if node is None:
        return None
    operations = rng.randint(0, WRITES_MAX)

    def sprung() -> None:
        nemesis.springs(fault)
        nemesis.start_after(node, fault.for_ns)

    node.crash_at_write(operations, sprung)
    nemesis.arm(fault, node.spare)
    return f"{node.name} after {operations} operations"


def restart(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    node = nemesis.victim(rng)
    if node is None:
        return None

    async def restart_it() -> None:
        if await stop_and_start(nemesis, node, fault.for_ns):
            nemesis.took_effect(fault)

    nemesis.in_background(restart_it)
    return node.name


def sealed_restart(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Restarts a machine while its seal's key file is missing for a while, as if it were on an unplugged USB stick."""
    node = nemesis.victim(rng)
    path = node.config.seal.path if node is not None else None
    if node is None or path is None or not (node.disk.exists(path) and node.disk.is_well):
        return None
    node.crash()
    content = node.disk.files()[path]
    node.disk.remove(path)
    node.excuses.add(ExpectedExit.NO_SEAL)

    def bring_back() -> None:
        node.disk.put(path, content)
        node.excuses.discard(ExpectedExit.NO_SEAL)
        nemesis.region.start(node)

    nemesis.region.start(node)
    nemesis.lasts(fault, bring_back)
    return node.name


def upgrade(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Performs a rolling restart of some or all nodes onto the current release, or back onto the older one if the
    region's version hasn't risen yet."""
    region = nemesis.region
    is_back = rng.random() < BACK_CHANCE and region.version() == region.older.versions.newest
    before, after = (THIS_RELEASE, region.older) if is_back else (region.older, THIS_RELEASE)
    nodes = [node for node in region.up() if node.release is before and before is not after]
    if not nodes:
        return None
    region.release = after
    nodes = rng.sample(nodes, max(1, round(fault.strength * len(nodes))))

    async def roll() -> None:
        for node in nodes:
            if nemesis.may_strike and node.running is not None:
                node.release = after
                if await stop_and_start(nemesis, node, fault.for_ns):
                    nemesis.took_effect(fault)  # Two releases are now talking to each other.

    nemesis.in_background(roll)
    return f"{names(nodes)} to {after.versions}"


def pause(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    return _pause(nemesis, fault, nemesis.victim(rng))


def drift(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Changes clock rates, often to the limit of the drift bound, where the lease arithmetic has no margin."""
    nodes = nemesis.victims(rng, fault.strength)
    for node in nodes:
        before = node.clock.ppm
        edge = rng.choice((-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
        node.clock.set_rate(rng.choice((edge, edge, rng.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX))))
        if node.clock.ppm != before:
            nemesis.took_effect(fault)

    def end() -> None:
        for node in nodes:
            node.clock.set_rate(node.clock.usual_ppm)

    nemesis.lasts(fault, end)
    return ", ".join(f"{node.name} {node.clock.ppm:+} ppm" for node in nodes) or None


def wall_jump(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Moves wall clocks: by small amounts on any number of machines, or by a large amount on one machine at a time."""
    is_large = fault.strength > 0.5 and nemesis.far_off is None and nemesis.outvotes_a_clock
    nodes = [node] if is_large and (node := nemesis.victim(rng)) is not None else nemesis.victims(rng, fault.strength)
    jumps = [
        rng.choice(LARGE_JUMPS_NS) if is_large else rng.randint(-SMALL_JUMP_NS_MAX, SMALL_JUMP_NS_MAX) for _ in nodes
    ]
    for node, jump in zip(nodes, jumps, strict=True):
        node.clock.jump_wall(jump)
    if is_large and nodes:
        nemesis.far_off = fault

    def end() -> None:
        for node, jump in zip(nodes, jumps, strict=True):
            node.clock.jump_wall(-jump)
        if is_large:
            nemesis.wire.after(2 * OBSERVATION_NS_MAX, put_right)

    def put_right() -> None:
        nemesis.far_off = None  # Delayed, since nodes' old observations would add to the next wrong clock.

    nemesis.lasts(fault, end)
    return ", ".join(f"{node.name} {jump / SECOND:+.1f} s" for node, jump in zip(nodes, jumps, strict=True)) or None


def disk_slow(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    nodes = nemesis.victims(rng, rng.random())
    delay_s = fault.strength * SLOW_S_MAX
    for node in nodes:
        node.slow_down(fault.number, delay_s)
    works = [node.disk.counts.works for node in nodes]

    def end() -> None:
        if [node.disk.counts.works for node in nodes] != works:
            nemesis.took_effect(fault)
        for node in nodes:
            node.slow_down(fault.number, 0)

    nemesis.lasts(fault, end)
    return names(nodes) or None


def disk_stall(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    node = nemesis.victim(rng)
    if node is None:
        return None
    node.disk.stall()
    stalls = node.disk.counts.stalls

    def end() -> None:
        if node.disk.counts.stalls > stalls:
            nemesis.took_effect(fault)
        node.disk.resume()

    nemesis.lasts(fault, end)
    return node.name


def disk_full(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    node = nemesis.victim(rng)
    if node is None or node.disk.bytes_max is not None:
        return None
    node.disk.bytes_max = node.disk.bytes_used() + rng.randint(0, FULL_BYTES_MAX)
    refused, full = _excuse(node), node.disk.counts.full

    def end() -> None:
        if node.disk.counts.full > full:
            nemesis.took_effect(fault)
        node.disk.bytes_max = None
        _excuse_no_more(node, refused)
        nemesis.region.start(node)

    nemesis.lasts(fault, end)
    return node.name


def disk_error(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Fails either the next sync only, or all writes and syncs for a while."""
    node = nemesis.victim(rng)
    if node is None or not node.disk.is_well:
        return None
    is_once = rng.random() < ONCE_CHANCE
    node.disk.syncs_fail_next, node.disk.fails = int(is_once), not is_once
    refused = _excuse(node)
    node.on_disk_failure = partial(nemesis.springs, fault)

    def end() -> None:
        node.disk.syncs_fail_next, node.disk.fails = 0, False
        _excuse_no_more(node, refused)
        nemesis.region.start(node)

    nemesis.arm(fault, _nothing)
    nemesis.lasts(fault, end)
    return f"{node.name} {'once' if is_once else 'for a while'}"


def _excuse(node: SimNode) -> int | None:
    """Marks an exit of the node because of disk errors as expected, so that it isn't a finding.

    Returns the number of disk errors so far, or None if the node was already marked and may be about to exit.
    """
    refused = None if ExpectedExit.DISK_FAILS in node.excuses else node.disk.counts.refused
    node.excuses.add(ExpectedExit.DISK_FAILS)
    return refused


def _excuse_no_more(node: SimNode, refused: int | None) -> None:
    """Undoes `_excuse` if the disk fault had no effect. Otherwise the node may be about to exit, and its exit stays
    expected until its next start."""
    if node.disk.is_well and node.disk.counts.refused == refused:
        node.excuses.discard(ExpectedExit.DISK_FAILS)


def compact(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """For one second, makes nodes compact their logs as far as their state allows, so that lagging members need a
    snapshot."""
    nodes = [node for node in nemesis.victims(rng, fault.strength) if node.running is not None]
    began: list[tuple[WatchedNode, LogIndex]] = []
    for node in nodes:
        if node.running is not None:
            node.running.member.driver.retention = NO_LOG_KEPT
            began.append((node.running, node.running.member.stores.log.first_index))

    def end() -> None:
        running = {node.running for node in nodes}
        if any(one in running and one.member.stores.log.first_index > first for one, first in began):
            nemesis.took_effect(fault)
        for node in nodes:
            if node.running is not None:
                node.running.member.driver.retention = node.retention

    nemesis.wire.after(SECOND, end)
    return names(nodes) or None


async def stop_and_start(nemesis: Nemesis, node: SimNode, down_ns: int) -> bool:
    """Restarts a node as a supervisor would: asks it to stop, kills it if it doesn't, and starts it after `down_ns`.
    Returns whether it was running."""
    node.stop()
    life = node.life
    deadline_ns = nemesis.wire.now_ns + round(STOP_S_MAX * SECOND)
    if life is not None:
        nemesis.wire.at(deadline_ns, node.kill_life, life)
        await life.gone.wait()
    nemesis.start_after(node, down_ns)
    return life is not None


def _crash(nemesis: Nemesis, fault: Fault, node: SimNode | None) -> str | None:
    if node is None:
        return None
    node.crash()
    nemesis.start_after(node, fault.for_ns)
    return node.name


def _pause(nemesis: Nemesis, fault: Fault, node: SimNode | None) -> str | None:
    if node is None or node.is_paused:
        return None
    node.pause()
    nemesis.lasts(fault, node.resume)
    return node.name


def _at_step(nemesis: Nemesis, fault: Fault, rng: random.Random, act: Callable[[SimNode], object]) -> str | None:
    node = nemesis.victim(rng)
    if node is None or node.life is None:
        return None
    steps = rng.randint(1, STEPS_MAX)
    process = node.life.process
    process.at_step(process.steps + steps, lambda: act(node) if nemesis.springs(fault) else None)
    nemesis.arm(fault, _nothing)  # Nothing to disarm: the callback checks `springs` itself.
    return f"{node.name} after {steps} steps"


def _nothing() -> None:
    pass


NODE_STRIKES: dict[FaultKind, Strike] = {
    FaultKind.CRASH: crash,
    FaultKind.CRASH_ALL: crash_all,
    FaultKind.CRASH_AT_STEP: crash_at_step,
    FaultKind.CRASH_AT_WRITE: crash_at_write,
    FaultKind.RESTART: restart,
    FaultKind.SEALED_RESTART: sealed_restart,
    FaultKind.UPGRADE: upgrade,
    FaultKind.PAUSE: pause,
    FaultKind.PAUSE_BEFORE_OUTPUT: pause_before_output,
    FaultKind.DRIFT: drift,
    FaultKind.WALL_JUMP: wall_jump,
    FaultKind.DISK_SLOW: disk_slow,
    FaultKind.DISK_STALL: disk_stall,
    FaultKind.DISK_FULL: disk_full,
    FaultKind.DISK_ERROR: disk_error,
    FaultKind.COMPACT: compact,
}
