"""Lets one node continue as its region alone after the permanent loss of most voters, for `keycluster region recover`.

The survivor appends a new term to its log, in which it drops ("forgets") all other members and becomes the only voter.
From then on every earlier entry in its log counts as committed. Some may never have been, but the survivor can't tell
which, and its log may hold the only remaining copy of a committed entry.

Dropped members are locked out by erasing their keys from the state, and are notified (`forgotten.py`). Terms alone
couldn't fence them: two logs that diverge from one entry may contain entries with equal terms.

If the survivor lacks writes, the region continues as after a rollback, because those may include revocations.

All of this is one log transaction, so a crash leaves the node either unchanged or recovered. Entries that the state
still lacks are applied when the data directory is next opened (`cluster/store/recovery.py`).
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from keycluster.cluster import features
from keycluster.cluster.consensus.history import HistoryReport
from keycluster.cluster.environment import DialError, Environment
from keycluster.cluster.failures import describe_bug
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.decisions import DecisionIndex, encode_decision
from keycluster.cluster.raft.log import read_all
from keycluster.cluster.raft.messages import (
    Entry,
    EntryKind,
    HardState,
    Membership,
    decode_membership_entry,
    decode_version,
    encode_membership_entry,
    encode_version,
)
from keycluster.cluster.schema.commands import (
    CommandBody,
    CommandMalformed,
    decode_payload,
    encode_command,
    region_caller,
    stamp,
)
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.archive import NoteFork
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.members import MemberRecord, MemberState, RecoverRegion, load_members
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.schema.region.restore import NoteRollback
from keycluster.cluster.schema.region.terms import load_terms
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.state_machine.voiding import DecisionNeeded, apply_as_decided, name_of
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import SECOND, ClusterTime, LogIndex, NodeId, Term, WallTime
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.seals.sealing import NodeSecrets, SealedFile
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.consensus.peer_call import call_peer
from keycluster.node.kms.upkeep.consensus.peer_histories import is_missed
from keycluster.node.kms.upkeep.consensus.peer_link import Hello, Rejection, lease_timing
from keycluster.node.kms.upkeep.consensus.peers import Peer
from keycluster.node.kms.upkeep.consensus.raft_driver import newest_stamp
from keycluster.node.kms.upkeep.data_directory import ROLLED_BACK_NAME, Stores, finish_recovery
from keycluster.node.kms.upkeep.identity.domain_keys import lacking


class RecoveryRefused(Exception):
    """The node can't continue alone, or doesn't need to. The message is for the operator."""


@dataclass(frozen=True, slots=True)
class Survivor:
    """Describes how up to date a stopped node is, so that the operator can choose which node to recover."""

    term: Term  # Term of the last log entry.
    last_index: LogIndex
    applied_index: LogIndex
    changed: ClusterTime  # Timestamp of the newest command in the log.
    complete_until: ClusterTime  # Any writes that it lacks are later. They may have replaced its unapplied entries.
    acknowledged: LogIndex  # The highest index that any member is known to have had on disk.
    others: tuple[MemberRecord, ...]  # The members that recovery would drop.
    void: tuple[str, ...] = ()  # The names of the commands in the log that this release fails at.
    is_rolled_back: bool = False
    ahead: tuple[NodeId, ...] = ()  # The members that have reported applied commands which this node lacks.
    was_away: bool = False  # Whether nothing shows that it served until the quorum was lost.


@dataclass(frozen=True, slots=True)
class _FinalState:
    """The membership, version and time that result from applying the whole log."""

    membership: Membership
    version: int
    time: ClusterTime
    running_ns: int


def look_at_survivor(
    node: NodeId,
    stores: Stores,
    *,
    is_rolled_back: bool = False,
    reports: Mapping[NodeId, HistoryReport] | None = None,
    was_away: bool = False,
) -> Survivor:
    """Inspects a stopped node. `reports` are those that it has stored (`peer_histories.py`).

    Raises `RecoveryRefused` if it can't continue alone, or is already a quorum by itself.
    """
    log, view, end = stores.log, stores.state.view, _end_of(stores)
    members = [member for member in load_members(view) if member.state is not MemberState.REMOVED]
    if node not in [member.node for member in members] or not end.membership.is_member(node):
        raise RecoveryRefused(f"can't recover {node}: according to its own log it is not a member, or not yet")
    if lacking(stores.keyring, view):
        raise RecoveryRefused(f"can't recover {node}: it had only just joined, and lacks one of the domain keys")
    if end.membership.has_quorum([node]) and not is_rolled_back:  # A rolled-back node has no other way to start.
        raise RecoveryRefused(f"{node} is already a majority of its region's voters: start it normally")
    missed = {
        peer: one for peer, one in (reports or {}).items() if end.membership.is_member(peer) and _lacks(stores, one)
    }
    return Survivor(
        term=log.term(log.last_index),
        last_index=log.last_index,
        applied_index=view.applied_index,
        changed=end.time,
        acknowledged=max([log.last_index, *(index for _, index in log.witness.values())]),
        others=tuple(member for member in members if member.node != node),
        void=tuple(name_of(entry) for entry, is_void in _missing_decisions(stores, []) if is_void),
        is_rolled_back=is_rolled_back,
        ahead=tuple(sorted(missed)),
        was_away=was_away,
        complete_until=min((_time_of_fork(stores, report) for report in missed.values()), default=applied_time(view)),
    )


def _lacks(stores: Stores, report: HistoryReport) -> bool:
    log, view, index = stores.log, stores.state.view, report.newest.last_index
    is_unapplied = view.applied_index < index <= log.last_index and log.term(index) == report.newest.term
    return not is_unapplied and is_missed(report, view)


def _time_of_fork(stores: Stores, report: HistoryReport) -> ClusterTime:
    """Returns a time before the reported history left this one.

    A node that has run since its rollback has commands that are newer than those that it lost.
    """
    state = stores.state.view
    if applied_time(state) <= report.newest.time:
        return applied_time(state)
    terms = load_terms(state, limit=state.count(Table.TERMS))
    return next((own.time for own in terms if own.time <= report.newest.time), ClusterTime(1))


async def check_others_are_gone(
    survivor: Survivor, config: NodeConfig, *, secrets: NodeSecrets, environment: Environment
) -> None:
    """Calls all other members. Raises `RecoveryRefused` if one responds: it may be part of a running region."""
    found: list[str] = []

    async def call(member: MemberRecord) -> None:
        peer = Peer(member.node, member.identity_key, member.peer_address)
        hello = Hello(KNOWN, config.region, config.node, None, lease_timing(config))
        with suppress(DialError):
            answer = await call_peer(peer, hello, network=environment.network, secrets=secrets)
            said = f", and says: {answer.reason}" if isinstance(answer, Rejection) else ""
            found.append(f"{member.node} responds at {member.peer_address}{said}")

    async with trio.open_nursery() as nursery:
        for member in survivor.others:
            nursery.start_soon(call, member)
    if found:
        raise RecoveryRefused("; ".join(sorted(found)))


async def go_on_alone(
    config: NodeConfig,
    stores: Stores,
    sealed_file: SealedFile,
    *,
    environment: Environment,
    lacks_writes_since: ClusterTime | None = None,
    further_timeline: str = "",
) -> None:
    """Makes the node its region's only voter.

    With `lacks_writes_since`, the region rejects older credentials until an operator confirms it. It warns of
    `further_timeline`, whose later writes it loses.

    Raises `RecoveryRefused`, or `StoreError`, after which the node may or may not be recovered.

    First waits for all leases granted by a now-dead leader to expire. That leader could have kept leading for the
    election timeout E, and other nodes could serve for the lease time L after that.
    """
    await trio.sleep((config.timing.election_ns + config.timing.lease_ns) / SECOND)
    now = environment.clock.wall()
    decide = partial(_decide, lost_since=lacks_writes_since, further_timeline=further_timeline)
    await environment.disk.run(lambda: decide(config.node, stores, sealed_file, now))
    # Last, so that a crash can't let the node start with its old membership. The recovery can be repeated.
    await environment.disk.run(lambda: environment.disk.remove(config.data / ROLLED_BACK_NAME))


def _decide(
    node: NodeId,
    stores: Stores,
    sealed_file: SealedFile,
    now: WallTime,
    *,
    lost_since: ClusterTime | None,
    further_timeline: str,
) -> None:
    log, end = stores.log, _end_of(stores)
    term = Term(log.hard_state.term + 1)
    bodies = [RecoverRegion(node), *(() if lost_since is None else _rollback(stores, lost_since, further_timeline))]
    needed = features.MAJORITY_RECOVERY if lost_since is None else features.RECOVERY_AS_ROLLBACK
    version = max(end.version, needed.since)
    commands = [encode_command(body, region_caller(node)) for body in bodies]
    content = [
        (EntryKind.LEADER, node.encode()),
        *([(EntryKind.VERSION, encode_version(version))] if version > end.version else []),
        *((EntryKind.COMMAND, stamp(one, max(end.time, ClusterTime(now)), end.running_ns)) for one in commands),
        (EntryKind.MEMBERSHIP, encode_membership_entry(Membership(voters=(node,)))),
    ]
    entries = [
        Entry(term, LogIndex(index), kind, payload)
        for index, (kind, payload) in enumerate(content, start=log.last_index + 1)
    ]
    for entry, is_void in _missing_decisions(stores, entries):
        decision = encode_decision(entry.index, is_void=is_void)
        entries.append(Entry(term, LogIndex(entries[-1].index + 1), EntryKind.DECISION, decision))
    sealed_file.rise_to(version)
    log.bind(node)
    log.write(hard_state=HardState(term, node), entries=entries, witness={}, is_decided=True)
    finish_recovery(log, stores.state)


def _rollback(stores: Stores, lost_since: ClusterTime, further_timeline: str) -> Iterator[CommandBody]:
    """Yields the commands that keep applications out. They follow RecoverRegion, which has left the timeline."""
    view, last = stores.state.view, stores.log.last_index
    yield NoteRollback(timeline="", after=last, backup_time=lost_since, archived=last)
    region = load_region(view)
    if contested := further_timeline or (region is not None and region.contested_timeline):
        yield NoteFork(contested)


class _DryRunOver(Exception):
    """Rolls back a dry run's transaction."""


def _missing_decisions(stores: Stores, appended: list[Entry]) -> list[tuple[Entry, bool]]:
    """Dry-runs the rest of the log and `appended`. Returns each command that needs a vote, and whether it is void.

    The decisions must be in the log, because members that join later replay it.
    """
    log, state = stores.log, stores.state
    entries = [*read_all(log, LogIndex(state.view.applied_index + 1), LogIndex(log.last_index + 1)), *appended]
    while entries and entries[-1].kind is EntryKind.LEADER:  # The store applies these itself, and would commit.
        entries.pop()
    if not entries:
        return []
    decisions = DecisionIndex(entries).committed(log.last_index)
    missing: list[tuple[Entry, bool]] = []

    def try_entry(tx: StateTx, entry: Entry) -> None:
        try:
            with tx.savepoint():
                apply_as_decided(apply_entry, decisions, tx, entry)
        except DecisionNeeded as needed:
            if needed.failure is not None and entry in appended:
                raise RecoveryRefused(f"this release fails to recover: {describe_bug(needed.failure)}") from None
            is_void = decisions[entry.index] = needed.failure is not None
            missing.append((entry, is_void))
            apply_as_decided(apply_entry, decisions, tx, entry)
        if entry is entries[-1]:
            raise _DryRunOver

    try:
        with suppress(_DryRunOver):
            state.apply(entries, try_entry)
    except InvariantBroken as broken:
        raise RecoveryRefused(f"use another survivor or a backup, because {broken}") from None
    return missing


def _end_of(stores: Stores) -> _FinalState:
    log, view = stores.log, stores.state.view
    membership, version, (time, running_ns) = view.membership, region_version(view), newest_stamp(view)
    for entry in read_all(log, LogIndex(view.applied_index + 1), LogIndex(log.last_index + 1)):
        if entry.kind is EntryKind.MEMBERSHIP:
            membership = decode_membership_entry(entry.payload).membership
        elif entry.kind is EntryKind.VERSION:
            version = decode_version(entry.payload)
        elif entry.kind is EntryKind.COMMAND:
            with suppress(CommandMalformed):  # Skip it, since `apply` rejects it.
                payload = decode_payload(entry.payload)
                time, running_ns = payload.time, payload.running_ns
    return _FinalState(membership, version, time, running_ns)
