"""The end of a run: what must work again once the faults stop.

*Liveness*, after TigerBeetle's: a random majority is healed and the rest is lost for good. All of the majority must
serve within a bounded time, and a write must return. *Quiescence*: everything is healed, unfinished work of operators
is finished, and all members must serve.

If members changed during the run, quiescence often comes first: a configuration that was on its way may need just the
nodes that would be lost, and no region survives that. Otherwise more than a majority is kept, as many as needed
(`amid_change.py`).
"""

import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final

import trio

from keycluster.cluster.schema.records import MemberRecord, MemberState
from keycluster.cluster.types import NodeId
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.audit.drain import DELIVER_S_MAX
from keycluster.node.membership.joining import JoinFailed
from keycluster.node.membership.steps import next_membership
from keycluster.node.release import THIS_RELEASE
from keycluster.simulations.checkers.key_model import NOT_FOUND
from keycluster.simulations.region.faults.nemesis import Nemesis, names
from keycluster.simulations.region.faults.node_faults import stop_and_start
from keycluster.simulations.region.node import ExpectedExit, NodeState, SimNode
from keycluster.simulations.region.region import TOO_LATE, SimRegion
from keycluster.simulations.region.workload import VISITOR

LIVENESS: Final = "liveness"
LIVENESS_S_MAX: Final = 8.0
"""Until all serve. An election takes a second or two, a lease one, a restart one, a stalled stream two; some time is
added.

In some hundred runs it took one second at most, and 2.7 with the proof. A run that takes much longer is a finding.
"""
QUIESCENCE_S_MAX: Final = 90.0
"""Nodes that join may have to wait for an answer that was lost (`joining.ANSWER_SECONDS_MAX`)."""

PROOF_S_MAX: Final = 5.0
PROOF_S_MAX_EACH: Final = 4.0
"""For each lost node: clients may try lost nodes first and wait for each, for three seconds if it knows no leader."""
WAYS_TO_LOSE: Final = ("crash", "cut", "pause", "strand")
"""A stranded node is cut off from the other nodes, but not from clients."""
PROVE_AGAIN_S: Final = 0.2
JOIN_AGAIN_S: Final = 1.0  # There may be no leader at first.
LOOK_AGAIN_S: Final = 1.0

Prove = Callable[[], Awaitable[bool]]
"""Returns whether a write succeeds."""


async def demand_liveness(
    nemesis: Nemesis, rng: random.Random, *, prove: Prove, kept: Sequence[SimNode] | None = None
) -> None:
    """Failures go to the region's checks. `kept`: the nodes to heal instead of a random majority; those that are to
    leave needn't serve."""
    region = nemesis.region
    members = region.known_voters()
    if kept is None:
        count = len(members) // 2 + 1
        sound = [name for name in members if not region.nodes[name].rotten]  # A page with bit rot may be read only now.
        kept = [region.nodes[name] for name in sorted(rng.sample(sound if len(sound) >= count else members, count))]
    rest = [node for node in region.nodes.values() if node not in kept and node.state is not NodeState.BROKEN]
    for node in rest:
        _lose(region, node, nemesis.clients, rng)
    _heal(nemesis, kept)
    nemesis.note("liveness", f"of {names(members)} only {names(kept)}")
    drain_s = DELIVER_S_MAX if any(node.is_stopping for node in kept) else 0  # The object store may hang.
    with trio.move_on_after(LIVENESS_S_MAX + drain_s) as waiting:
        await region.until(lambda: all(node.serves or node.name in region.removed for node in kept))
    if waiting.cancelled_caught:
        region.checks.found(LIVENESS, f"only {names(kept)} are left, and not all serve: {_state_of(region)}")
    elif not await _proved(prove, seconds=PROOF_S_MAX + PROOF_S_MAX_EACH * len(rest)):
        region.checks.found(LIVENESS, f"only {names(kept)} are left, and no write returns: {_state_of(region)}")


async def quiesce(nemesis: Nemesis, *, prove: Prove) -> None:
    """Heals everything and finishes operators' work, upgrades included. Failures go to the region's checks."""
    region = nemesis.region
    region.frozen.clear()
    region.release = THIS_RELEASE
    _heal(nemesis, list(region.nodes.values()))
    nemesis.note("peace", "everybody returns")
    with trio.move_on_after(QUIESCENCE_S_MAX):
        while region.unfinished or _unsettled(region):
            await _finish_joins(region)
            await _finish_upgrade(nemesis)
            await _finish_removals(nemesis)  # Repeated, since a node may find only now that its disk is of no use.
            with trio.move_on_after(LOOK_AGAIN_S):
                await region.until(lambda: not _unsettled(region))
        if await prove():
            return
    region.checks.found(LIVENESS, f"all is healed, and {_unsettled(region) or 'no write returns'}; {_state_of(region)}")


async def _proved(prove: Prove, *, seconds: float) -> bool:
    """Repeats the proof, because a client may try only lost nodes at first."""
    with trio.move_on_after(seconds):
        while not await prove():  # noqa: ASYNC110  # It asks a region, which tells nobody when it can be asked again.
            await trio.sleep(PROVE_AGAIN_S)
        return True
    return False


def _lose(region: SimRegion, node: SimNode, clients: Iterable[str], rng: random.Random) -> None:
    """Loses a node for good: off, out of reach, or stopped where it stands."""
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
    """Undoes losses and restarts nodes that are down. Faults with a duration have ended already."""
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
    """All nodes get today's release, one after the other."""
    for node in nemesis.region.nodes.values():
        if node.release is not THIS_RELEASE:
            node.release = THIS_RELEASE
            await stop_and_start(nemesis, node, 0)


async def _finish_joins(region: SimRegion) -> None:
    """Repeats joins with the same token, from the same folder: the region may have admitted the nodes already."""
    while region.unfinished:
        for node, token in list(region.unfinished.values()):
            try:
                await region.join_again(node, token)
            except (JoinFailed, *TOO_LATE):
                await trio.sleep(JOIN_AGAIN_S)


async def _finish_removals(nemesis: Nemesis) -> None:
    """Removes nodes whose removal may not have been recorded, and those that are of no use any more."""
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
                return  # No node can answer. If that lasts, the caller reports it.
            region.asked_to_leave.discard(name)


async def _join_in_its_place(region: SimRegion, row: MemberRecord) -> None:
    """The removal was refused because an AZ would hold a majority without the node. Once another one has joined, it can
    go."""
    with suppress(JoinFailed, KmsError, *TOO_LATE):
        await region.join(region.new_name(), az=row.az, role=row.wanted)


def _is_stranded(node: SimNode, rows: Collection[NodeId]) -> bool:
    """While the node was away, all members that it trusts were replaced. So no node can tell it who the members are
    now."""
    running = node.running
    if running is None or node.serves:
        return False
    known = running.member.directory.peers().keys()
    return bool(known and rows) and known.isdisjoint(rows)  # Without rows, no node that has any is back yet.


def _unsettled(region: SimRegion) -> str:
    """Describes what isn't finished yet. Empty when all is as it should be."""
    rows = region.rows()
    wrong = []
    for name, row in sorted(rows.items()):
        node = region.nodes.get(name)
        if row.state is not MemberState.ACTIVE:
            wrong.append(f"{name} is {row.state.value}")
        elif node is None or not node.serves:
            wrong.append(f"{name} doesn't serve")
        elif node.is_stopping:  # The restart that told it to may have outlasted the time of faults.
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
