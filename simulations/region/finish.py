"""The end of a run: checks that the region recovers once the faults stop.

*Liveness*, following TigerBeetle: a random majority is healed and the rest stay down. Every node of the majority must
serve within a time limit, and a write must succeed. *Quiescence*: everything is healed, unfinished operator work is
completed, and all members must serve.

If the membership changed during the run, quiescence often comes first, because a pending configuration may need exactly
the nodes that would stay down, and no region survives that. Otherwise as many nodes beyond a majority are kept as
necessary (`amid_change.py`).
"""

import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final

import trio

from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.members import MemberRecord, MemberState
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.audit.drain import DELIVER_S_MAX
from keycluster.node.kms.upkeep.archive.archiver import GAP_S
from keycluster.node.kms.upkeep.membership.joining import JoinFailed
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.node.kms.upkeep.membership.steps import next_membership
from keycluster.simulations.checkers.key_model import NOT_FOUND
from keycluster.simulations.region.faults.nemesis import Nemesis, names
from keycluster.simulations.region.faults.node_faults import stop_and_start
from keycluster.simulations.region.node import ExpectedExit, NodeState, SimNode
from keycluster.simulations.region.region import TOO_LATE, SimRegion
from keycluster.simulations.region.workload import VISITOR

LIVENESS: Final = "liveness"
LIVENESS_S_MAX: Final = 8.0
"""The time limit for all kept nodes to serve: a second or two for an election, one for a lease, one for a restart, two
for a stalled stream, and a margin.

Over a few hundred runs it took at most one second, or 2.7 including the write. A much slower run is a finding.
"""
QUIESCENCE_S_MAX: Final = 90.0
"""The time limit for quiescence. Joining nodes may have to wait out a lost response (`joining.ANSWER_SECONDS_MAX`)."""

PROOF_S_MAX: Final = 5.0
PROOF_S_MAX_EACH: Final = 4.0
"""Extra time for the test write, per node that is kept out of the majority. Clients may try those nodes first, and wait
three seconds for each that knows no leader."""
WAYS_TO_LOSE: Final = ("crash", "cut", "pause", "strand")
"""The ways to keep a node out of the healed majority. "strand" cuts it off from the other nodes, but not from clients.
"""
PROVE_AGAIN_S: Final = 0.2
JOIN_AGAIN_S: Final = 1.0  # There may be no leader at first.
LOOK_AGAIN_S: Final = 1.0

Prove = Callable[[], Awaitable[bool]]
"""A function that attempts a test write and returns whether it succeeded."""


async def demand_liveness(
    nemesis: Nemesis, rng: random.Random, *, prove: Prove, kept: Sequence[SimNode] | None = None
) -> None:
    """Checks that a majority recovers on its own. Failures go to the region's checks.

    `kept` lists the nodes to heal instead of a random majority. Those among them that are being removed needn't serve.
    """
    region = nemesis.region
    members = region.known_voters()
    if kept is None:
        count = len(members) // 2 + 1
        sound = [name for name in members if not region.nodes[name].rotten]  # Bit rot may surface only now.
        kept = [region.nodes[name] for name in sorted(rng.sample(sound if len(sound) >= count else members, count))]
    rest = [node for node in region.nodes.values() if node not in kept and node.state is not NodeState.BROKEN]
    for node in rest:
        _lose(region, node, nemesis.clients, rng)
    _heal(nemesis, kept)
    nemesis.note("liveness", f"of {names(members)} only {names(kept)}")
    drain_s = DELIVER_S_MAX if any(node.is_stopping for node in kept) else 0  # The object store may hang.
    with trio.move_on_after(LIVENESS_S_MAX + drain_s) as waiting:
        await region.until(lambda: all(_keeps_serving(node) or node.name in region.removed for node in kept))
    withheld_s = GAP_S if _has_gap_in_archive(region) else 0
    if waiting.cancelled_caught:
        region.checks.found(LIVENESS, f"only {names(kept)} are left, and not all serve: {_state_of(region)}")
    elif not await _proved(prove, seconds=PROOF_S_MAX + PROOF_S_MAX_EACH * len(rest) + withheld_s):
        region.checks.found(LIVENESS, f"only {names(kept)} are left, and no write returns: {_state_of(region)}")


async def quiesce(nemesis: Nemesis, *, prove: Prove) -> None:
    """Heals everything and completes operator work, including upgrades. Failures go to the region's checks."""
    region = nemesis.region
    region.frozen.clear()
    region.release = THIS_RELEASE
    _heal(nemesis, list(region.nodes.values()))
    nemesis.note("peace", "everybody returns")
    with trio.move_on_after(QUIESCENCE_S_MAX):
        while region.unfinished or _unsettled(region):
            await _finish_joins(region)
            await _finish_upgrade(nemesis)
            await _finish_removals(nemesis)  # Repeated, since a node may only now find that its disk is unusable.
            with trio.move_on_after(LOOK_AGAIN_S):
                await region.until(lambda: not _unsettled(region))
        if await prove():
            return
    region.checks.found(LIVENESS, f"all is healed, and {_unsettled(region) or 'no write returns'}; {_state_of(region)}")


def _keeps_serving(node: SimNode) -> bool:
    """A stopping node keeps its lease while it delivers its audit records, but has closed its ports."""
    return node.serves and not node.is_stopping


def _has_gap_in_archive(region: SimRegion) -> bool:
    """Whether a node lacks the entries that continue the archive. If it leads, new keys wait for a new chain."""
    view = region.view()
    archive = None if view is None else load_archive(view)
    if archive is None or archive.chain is None:
        return False
    logs = (node.running.member.stores.log for node in region.up() if node.running is not None)
    return any(log.first_index > archive.chain.end + 1 for log in logs)


async def _proved(prove: Prove, *, seconds: float) -> bool:
    """Retries the test write until it succeeds or time runs out, because a client may try only lost nodes at first."""
    with trio.move_on_after(seconds):
        while not await prove():  # noqa: ASYNC110  # No event signals that the region is back, so poll.
            await trio.sleep(PROVE_AGAIN_S)
        return True
    return False


def _lose(region: SimRegion, node: SimNode, clients: Iterable[str], rng: random.Random) -> None:
    """Takes a node out by crashing, isolating or pausing it."""
    region.frozen.add(node.name)
    way = rng.choice(WAYS_TO_LOSE)
    if way == "crash" or node.state is not NodeState.UP:
        node.crash("lost for good")
    elif way == "pause":
        node.pause()
    else:
        others = (*region.nodes, *clients, VISITOR) if way == "cut" else region.nodes
        for other in others:
            if other != node.name:
                region.network.links.cut(node.name, other)
                region.network.links.cut(other, node.name)


def _heal(nemesis: Nemesis, nodes: Sequence[SimNode]) -> None:
    """Reconnects, resumes and restarts these nodes. Faults with a duration have already ended."""
    region = nemesis.region
    mended = {node.name for node in nodes}
    for node in nodes:
        for other in (*region.nodes, *nemesis.clients, VISITOR):
            if other != node.name and (other in mended or other not in region.frozen):
                region.network.links.heal(node.name, other)
                region.network.links.heal(other, node.name)
        node.resume()
        node.disk.resume()
        region.start_now(node)


async def _finish_upgrade(nemesis: Nemesis) -> None:
    """Upgrades all nodes to the current release, one at a time."""
    for node in nemesis.region.nodes.values():
        if node.release is not THIS_RELEASE:
            node.release = THIS_RELEASE
            await stop_and_start(nemesis, node, 0)


async def _finish_joins(region: SimRegion) -> None:
    """Repeats unfinished joins with the same token and data directory, since the region may have admitted the nodes
    already."""
    while region.unfinished:
        for node, token in list(region.unfinished.values()):
            try:
                await region.join_again(node, token)
            except (JoinFailed, *TOO_LATE):
                await trio.sleep(JOIN_AGAIN_S)


async def _finish_removals(nemesis: Nemesis) -> None:
    """Removes broken nodes, and those whose removal may not have been recorded."""
    region = nemesis.region
    rows = region.rows()
    for stranded in [node for node in region.up() if _is_stranded(node, rows)]:
        nemesis.note("stranded", stranded.name)
        stranded.switch_off()
    for name, row in sorted(rows.items()):
        node = region.nodes.get(name)
        is_broken = node is not None and node.state is NodeState.BROKEN
        if row.state is not MemberState.REMOVING and (is_broken or name in region.asked_to_leave):
            if node is not None:
                node.excuses.add(ExpectedExit.REMOVED)
            region.removed.add(name)
            try:
                await region.operate("RemoveNode", node_id=name)
            except KmsError as refusal:
                if refusal.code != NOT_FOUND:  # Otherwise an earlier request has removed it.
                    region.removed.discard(name)
                    if is_broken:
                        await _join_in_its_place(region, row)
            except TOO_LATE:
                return  # No node can respond. If that persists, the caller reports it.
            region.asked_to_leave.discard(name)


async def _join_in_its_place(region: SimRegion, row: MemberRecord) -> None:
    """Joins a replacement for a node whose removal was rejected because one AZ would have had a majority. The removal
    can then be retried."""
    with suppress(JoinFailed, KmsError, *TOO_LATE):
        await region.join(region.new_name(), az=row.az, role=row.wanted)


def _is_stranded(node: SimNode, rows: Collection[NodeId]) -> bool:
    """Whether all members that the node trusts were replaced while it was away, so that none can tell it the current
    membership."""
    running = node.running
    if running is None or node.serves:
        return False
    known = running.member.directory.peers().keys()
    return bool(known and rows) and known.isdisjoint(rows)  # No rows: no node that has them is back yet.


def _unsettled(region: SimRegion) -> str:
    """Describes the unfinished work, or returns "" if the region is quiescent."""
    rows = region.rows()
    wrong = []
    for name, row in sorted(rows.items()):
        node = region.nodes.get(name)
        if row.state is not MemberState.ACTIVE:
            wrong.append(f"{name} is {row.state.value}")
        elif node is None or not node.serves:
            wrong.append(f"{name} doesn't serve")
        elif node.is_stopping:  # Its restart may have outlasted the fault phase.
            wrong.append(f"{name} is about to stop")
    wrong += [f"{node.name} was removed and runs on" for node in region.up() if node.name not in rows]
    if region.version() != KNOWN.newest:
        wrong.append(f"the region is still in version {region.version()}")
    membership = region.membership()
    leader = region.leader()
    if membership is not None and leader is not None:
        everybody = rows.keys()
        if not everybody >= set(membership.members) or next_membership(
            membership, rows, leader=leader.name, ready=everybody, awaited=frozenset()
        ):
            wrong.append("members are still to change")
    return ", ".join(wrong) if rows else "nobody knows any members"


def _state_of(region: SimRegion) -> str:
    return "; ".join(_line(region, name) for name in region.nodes)


def _line(region: SimRegion, name: NodeId) -> str:
    node = region.nodes[name]
    running = node.running
    if node.state is not NodeState.UP or running is None:
        return f"{name} {node.state.value}"
    replica = running.member.replica
    core = replica.core
    about = [
        f"{name} {'leads' if core.is_leader else f'follows {core.leader}'} in term {core.term}",
        "serves" if node.serves else "doesn't serve",
        f"applied {replica.applied_index}, settled {replica.settled_index}, log {core.last_index}",
    ]
    if node.is_paused:
        about.append("paused")
    return ", ".join(about)
