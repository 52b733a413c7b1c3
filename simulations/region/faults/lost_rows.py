"""A disk that loses a row without a trace: a page was written, the disk confirmed it, and the write had no effect.

Each remaining row has its MAC, the pages are sound, and a snapshot of them gets the MAC of a whole file. Only the set
hash shows that a row is missing (cluster/store/rows.py). This happens to a running leader while another voter is away
for so long that it needs a snapshot. The voter must refuse the snapshot, and the leader must find out why, and stop.
Then the others go on, which have all that is committed.

The row belongs to the oldest remembered request, which nobody asks for any more.
"""

import random
from functools import partial
from pathlib import Path

import apsw
import trio

from keycluster.cluster.schema.records import RequestRecord, Table, decode_record
from keycluster.cluster.store.state import FILE_NAME, StateView
from keycluster.node.data_directory import STATE_FOLDER
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.faults.loss_faults import bit_rot, calm, can_be_spared, until_clear
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.region.faults.node_faults import NO_LOG_KEPT
from keycluster.simulations.region.node import NodeState, SimNode

CHANCE = 0.3  # Chance that bit rot takes this form, if the region can do without its leader.
OVERTAKEN_S_MAX = 3.0
NOTICED_S_MAX = 4.0  # A snapshot is made, sent and refused, and another one asked for after a second.
ROWS_MAX = 10_000


def rot(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Draws from a generator of its own, so that other bit rot doesn't change."""
    own = random.Random(f"lost row/{fault.seed}")
    done = _lose_row(nemesis, fault, own) if own.random() < CHANCE else None
    return bit_rot(nemesis, fault, rng) if done is None else done


def _lose_row(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    region = nemesis.region
    leader, members = region.leader(), region.membership()
    if leader is None or members is None or not can_be_spared(nemesis, leader):
        return None
    others = [name for name in members.voters if name != leader.name]
    away = region.nodes[rng.choice(others)]
    nemesis.in_background(partial(_lose_and_send, nemesis, fault, leader, away))
    return f"a row of {leader.name}, and {away.name} needs a snapshot"


async def _lose_and_send(nemesis: Nemesis, fault: Fault, leader: SimNode, away: SimNode) -> None:
    if not await calm(nemesis, leader):
        return
    running, behind = leader.running, away.running
    row = _oldest_request(running.member.stores.state.view) if running is not None else None
    if running is None or behind is None or row is None or nemesis.region.leader() is not leader:
        nemesis.doubtful = None
        return
    last = behind.member.stores.log.last_index
    away.crash("crash before a snapshot that lacks a row")
    path = leader.config.data / STATE_FOLDER / FILE_NAME
    _delete(leader, path, row)
    nemesis.took_effect(fault)
    leader.rotten.add(path)
    running.member.driver.retention = NO_LOG_KEPT
    try:
        with trio.move_on_after(OVERTAKEN_S_MAX):
            await nemesis.region.until(lambda: running.member.stores.log.first_index > last + 1)
        nemesis.region.start_now(away)
        with trio.move_on_after(NOTICED_S_MAX):
            await nemesis.region.until(lambda: away.serves or leader.state is not NodeState.UP)
    finally:  # The leader may have lost its lead, so that its snapshots aren't wanted.
        leader.crash("crash by which its damage is found")
        nemesis.region.start_now(away)
    await until_clear(nemesis, leader, fault.for_ns)


def _oldest_request(view: StateView) -> bytes | None:
    rows = view.scan(Table.REQUESTS, limit=ROWS_MAX)
    return min(rows, key=lambda row: (decode_record(row[1], RequestRecord).expires, row[0]))[0] if rows else None


def _delete(node: SimNode, path: Path, row: bytes) -> None:
    """Deletes the row behind the node's back. The node keeps the set hash of what it wrote."""
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE, vfs=node.disk.vfs)
    try:
        connection.execute("DELETE FROM rows WHERE tab = ? AND key = ?", (Table.REQUESTS, row))
    finally:
        connection.close(True)


LOST_ROW_STRIKES: dict[FaultKind, Strike] = {FaultKind.BIT_ROT: rot}
