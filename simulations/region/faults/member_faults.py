"""Operator actions during faults: members join, leave and transfer leadership. `nemesis.py` describes how they are
injected.

Node ids are never reused. A join that got no response is repeated at the end of the run with the same token and data
directory, since the region may have admitted the node anyway.
"""

import random
from functools import partial

import trio

from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.membership.joining import JoinFailed
from keycluster.simulations.checkers.key_model import NOT_FOUND
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.faults.nemesis import LEADER_CHANCE, Nemesis, Strike
from keycluster.simulations.region.node import ExpectedExit, SimNode
from keycluster.simulations.region.region import TOO_LATE, az_name

JOINS_FIRST_CHANCE = 0.5  # Chance that an operator adds the new node before removing the old one.
REBUILT_AFTER_S = (0.0, 0.0, 2.0, 6.0)
"""Delays before a removed node's machine is rebuilt: none, or long enough that the region runs with one voter fewer."""
ANOTHER_IS_OFF_CHANCE = 0.3
OFF_NS = 1 * SECOND, 8 * SECOND
"""The range of the time for which a second node is kept down during a replacement. It outlasts a removal, so the
removal happens while fewer members are available than the membership suggests."""
MEMBERS_MAX = 8
TRANSFER_S_MAX = 1.0  # If the target takes longer to become leader, it won by an ordinary election.
VOTERS_MIN = 3  # Nothing is promised for smaller regions.


def add_voter(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    return _add(nemesis, fault, MemberRole.VOTER, rng)


def add_learner(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    return _add(nemesis, fault, MemberRole.LEARNER, rng)


def remove(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Removes a learner, or a voter that the region can spare, possibly the leader."""
    region = nemesis.region
    rows = region.rows()
    stay = {name: row for name, row in sorted(rows.items()) if name in region.nodes and name not in region.removed}
    voters = [name for name, row in stay.items() if row.role is MemberRole.VOTER]
    fit = [name for name in stay if name not in voters or len(voters) > VOTERS_MIN]
    if not fit:
        return None
    leader = region.leader()
    seeks_leader = rng.random() < LEADER_CHANCE
    node = leader if leader is not None and leader.name in fit and seeks_leader else region.nodes[rng.choice(fit)]

    async def take_it_out() -> None:
        if await take_out(nemesis, node):
            nemesis.took_effect(fault)

    nemesis.in_background(take_it_out)
    return node.name


def replace_some(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Replaces some or all members concurrently, running or not, as when machines are replaced in a hurry."""
    region = nemesis.region
    rows = region.rows()
    stay = sorted(name for name in rows if name in region.nodes and name not in region.removed)
    count = min(rng.randint(1, len(stay)), MEMBERS_MAX - region.members_soon) if stay else 0
    if count < 1:
        return None
    leaving = [region.nodes[name] for name in sorted(rng.sample(stay, count))]
    others = [node for node in region.up() if node not in leaving]
    if others and rng.random() < ANOTHER_IS_OFF_CHANCE:
        off = rng.choice(others)
        off.crash("off while others are replaced")
        nemesis.start_after(off, rng.randint(*OFF_NS))
    joins_first = rng.random() < JOINS_FIRST_CHANCE

    async def renew(node: SimNode, rebuilt_after_s: float) -> None:
        has_come = joins_first and await bring_in(nemesis, az=node.config.az, role=node.config.role)
        if (has_come or not joins_first) and await take_out(nemesis, node):
            nemesis.took_effect(fault)
        if not joins_first:
            await trio.sleep(rebuilt_after_s)
            await bring_in(nemesis, az=node.config.az, role=node.config.role)

    for node in leaving:
        nemesis.in_background(partial(renew, node, rng.choice(REBUILT_AFTER_S)))
    return ", ".join(node.name for node in leaving)


def transfer(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    leader = nemesis.region.leader()
    running = leader.running if leader is not None else None
    if leader is None or running is None:
        return None
    others = [voter for voter in running.member.replica.core.membership.voters if voter != leader.name]
    if not others:
        return None
    target = rng.choice(others)

    async def ask() -> None:
        try:
            await nemesis.region.ask(leader, "TransferLeadership", node_id=target)
        except (KmsError, *TOO_LATE):
            return  # It is no longer the leader, or the target can't take over.
        with trio.move_on_after(TRANSFER_S_MAX):
            await nemesis.region.until(lambda: (now := nemesis.region.leader()) is not None and now.name == target)
            nemesis.took_effect(fault)

    nemesis.in_background(ask)
    return f"{leader.name} to {target}"


async def take_out(nemesis: Nemesis, node: SimNode) -> bool:
    """Asks the region to remove the node. Returns whether the region confirmed it."""
    region = nemesis.region
    if node.name in region.removed:
        return False  # A request is already in flight, and a second one's error would reveal nothing about it.
    region.members_move = True
    region.removed.add(node.name)
    region.asked_to_leave.add(node.name)  # The removal may proceed even if the request fails.
    node.excuses.add(ExpectedExit.REMOVED)
    if nemesis.far_off is not None and not nemesis.outvotes_a_clock:
        nemesis.end(nemesis.far_off)
    try:
        await region.operate("RemoveNode", node_id=node.name)
    except KmsError as refusal:
        if refusal.code != NOT_FOUND:  # Otherwise the node is already gone.
            region.removed.discard(node.name)  # The placement rules don't allow it now.
            node.excuses.discard(ExpectedExit.REMOVED)
    except TOO_LATE:
        return False
    region.asked_to_leave.discard(node.name)
    return node.name in region.removed


async def replace(nemesis: Nemesis, node: SimNode) -> None:
    """Replaces a node that must not be started from its disk again."""
    await take_out(nemesis, node)
    if not nemesis.is_over:
        await bring_in(nemesis, az=node.config.az, role=node.config.role)


async def bring_in(nemesis: Nemesis, *, az: str, role: MemberRole) -> bool:
    """Joins a new node to the region. Returns whether the region confirmed it."""
    try:
        await nemesis.region.join(nemesis.region.new_name(), az=az, role=role)
    except (JoinFailed, KmsError, *TOO_LATE):
        return False  # Rejected by the placement rules, or to be repeated at the end of the run.
    return True


def _add(nemesis: Nemesis, fault: Fault, role: MemberRole, rng: random.Random) -> str | None:
    region = nemesis.region
    if region.members_soon >= MEMBERS_MAX:
        return None
    az = az_name(rng.randrange(region.azs))

    async def add() -> None:
        if await bring_in(nemesis, az=az, role=role):
            nemesis.took_effect(fault)

    nemesis.in_background(add)
    return f"a {role.value} in {az}"


MEMBER_STRIKES: dict[FaultKind, Strike] = {
    FaultKind.ADD_VOTER: add_voter,
    FaultKind.ADD_LEARNER: add_learner,
    FaultKind.REMOVE: remove,
    FaultKind.REPLACE: replace_some,
    FaultKind.TRANSFER: transfer,
}
