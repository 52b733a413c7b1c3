"""Repeats a theft's declaration and lock-out after a restore (rule T9 in decisions/thefts.md)."""

from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.records import StateReader, Table, store
from keycluster.cluster.schema.region.access_keys import permanent_keys
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.members import MemberRecord, load_member, member_row
from keycluster.cluster.schema.region.records import RegionRecord, is_confirmed
from keycluster.cluster.schema.replay.revocations import ReplayRevocation, Revocation
from keycluster.cluster.schema.thefts.records import load_theft
from keycluster.cluster.state_machine.replay.iam import Change
from keycluster.cluster.state_machine.thefts.containment import end_credentials, stolen_members
from keycluster.cluster.state_machine.thefts.declaration import declare, put_theft
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import SECOND, NodeId


def _is_done(time: int, region: RegionRecord, body: ReplayRevocation) -> bool:
    """Whether the region's latest such write is the replayed one, a later one, or an earlier run of this replay."""
    return time >= min(body.time * SECOND, region.held_before)


def _returned(state: StateReader, region: RegionRecord, node: str) -> MemberRecord | None:
    """Returns the stolen node if a rollback has brought it back. After a restore, a new node may have its name."""
    member = load_member(state, NodeId(node)) if node else None
    # A date in the future is from before a correction of the region's time.
    return member if member is not None and not region.held_before <= member.admitted <= applied_time(state) else None


def _declare(state: StateReader, region: RegionRecord, body: ReplayRevocation) -> Change | None:
    theft = load_theft(state)
    member = _returned(state, region, body.name)
    if theft is not None and _is_done(theft.declared, region, body) and (member is None or member.is_stolen):
        return None
    return Change(None, partial(_declare_again, node=body.name))


def _declare_again(transition: Transition, node: str) -> None:
    """Steps are replayed in any order. A lock-out since the restore has ended all that any earlier theft exposed."""
    theft, region = declare(transition, node), transition.region
    # Rule T3. A rollback has made the node a member again, so it would get the new keys once it is switched on.
    if (member := _returned(transition.state, region, node)) is not None:
        store(transition.state, Table.MEMBERS, member_row(member.node), replace(member, is_stolen=True))
    if region.locked_out >= region.held_before and not stolen_members(transition.state):
        put_theft(transition.state, replace(theft, lock_out=region.lock_outs, locked_out=region.locked_out))


def _lock_out(_state: StateReader, region: RegionRecord, body: ReplayRevocation) -> Change | None:
    return None if region.lock_outs and _is_done(region.locked_out, region, body) else Change(None, _end_restored_keys)


def _end_restored_keys(transition: Transition) -> None:
    """The thief never had the access keys from after the restore, one of which is making this call."""
    keys = permanent_keys(transition.state)
    end_credentials(transition, [key for key in keys if key.active and is_confirmed(transition.region, key)])


THEFT_FINDERS: Final[dict[Revocation, Callable[[StateReader, RegionRecord, ReplayRevocation], Change | None]]] = {
    Revocation.DECLARE_THEFT: _declare,
    Revocation.LOCK_OUT: _lock_out,
}
