"""Silently loses a row, as if the disk had acknowledged a page write that had no effect.

Each remaining row has a valid MAC, the pages are intact, and a snapshot of them gets a valid file MAC. Only the set
hash reveals the missing row (cluster/store/rows.py). The fault hits a running leader while another voter is down long
enough to need a snapshot. The voter must reject the snapshot, and the leader must find the cause and stop. The others,
which have all committed entries, then continue.

The lost row is that of the oldest remembered request id, which no client uses any more.
"""

import random
from functools import partial
from pathlib import Path

import apsw
import trio

from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.requests import RequestRecord
from keycluster.cluster.store.state import FILE_NAME, StateView
from keycluster.node.kms.upkeep.data_directory import STATE_FOLDER
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.faults.loss_faults import bit_rot, calm, can_be_spared, until_clear
from keycluster.simulations.region.faults.nemesis import Nemesis, Strike
from keycluster.simulations.region.faults.node_faults import NO_LOG_KEPT
from keycluster.simulations.region.node import NodeState, SimNode

CHANCE = 0.3  # Chance that bit rot takes this form, if the region can spare its leader.
OVERTAKEN_S_MAX = 3.0
NOTICED_S_MAX = 4.0  # Time to create, send and reject a snapshot, and to request another a second later.
ROWS_MAX = 10_000


def rot(nemesis: Nemesis, fault: Fault, rng: random.Random) -> str | None:
    """Injects either a lost row or plain bit rot. The choice uses its own generator, so that plain bit rot isn't
    affected."""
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
    finally:  # The leader may have lost leadership, in which case nobody requests its snapshot.
        leader.crash("crash by which its damage is found")
        nemesis.region.start_now(away)
    await until_clear(nemesis, leader, fault.for_ns)


def _oldest_request(view: StateView) -> bytes | None:
    rows = view.scan(Table.REQUESTS, limit=ROWS_MAX)
    return min(rows, key=lambda row: (decode_record(row[1], RequestRecord).expires, row[0]))[0] if rows else None


def _delete(node: SimNode, path: Path, row: bytes) -> None:
    """Deletes the row directly in the database. The node keeps the set hash that includes it."""
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE, vfs=node.disk.vfs)
    try:
        connection.execute("DELETE FROM rows WHERE tab = ? AND key = ?", (Table.REQUESTS, row))
    finally:
        connection.close(True)


LOST_ROW_STRIKES: dict[FaultKind, Strike] = {FaultKind.BIT_ROT: rot}
