"""Checks that a node's log and its key state belong together, once both are open, and ends what a crash cut short.

The state is written only from entries that the log holds durably, and the log is compacted only up to what the state
holds durably. So a state that is ahead of the log, or a gap between the two, means that one of the files was rolled
back or lost its end. There is one exception: a crash after a snapshot was installed and before the log was reset to it.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from keycluster.cluster.invariant import require
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import LogIndex

APPLIED_BYTES: Final = 1 << 20
"""How much of the log is applied in one transaction."""


def join_up(log: LogStore, state: StateStore, *, folder: Path) -> None:
    """Raises `StoreDamaged` if log and state don't join up. Completes a snapshot's installation that a crash cut short.

    `folder` is named in the error.
    """
    meta = state.view.snapshot_meta
    base_index, _ = log.base
    if base_index > meta.index:
        raise StoreDamaged(folder, f"the log begins after entry {base_index}, the state ends at {meta.index}")
    joins = meta.index <= log.last_index and log.term(meta.index) == meta.term
    if joins:
        return
    if state.installed_index != meta.index:
        raise StoreDamaged(
            folder,
            f"the state holds entry {meta.index} of term {meta.term}, the log ends at {log.last_index} without it",
        )
    log.reset_to(meta)


def apply_decided(log: LogStore, state: StateStore, apply_one: Callable[[StateTx, Entry], object]) -> None:
    """Applies all that counts as committed by an operator's decision (`LogStore.decided_index`).

    Only then may the node speak to others. By its older state it would still know the members that were forgotten, and
    a leader among them could have it cut off the decided end of its log.
    """
    while state.view.applied_index < log.decided_index:
        first = LogIndex(state.view.applied_index + 1)
        entries = log.entries(first, LogIndex(log.decided_index + 1), APPLIED_BYTES)
        require(bool(entries), f"the log has no entry {first} below its decided end, {log.decided_index}")
        state.apply(entries, apply_one)
        state.refresh()
