"""Start-up recovery: checks that a node's log and state are consistent, and finishes work that a crash interrupted.

The state is written only from entries that are durable in the log, and the log is compacted only up to the state's
durable index. So a state that is ahead of the log, or a gap between the two, means that one of the files was rolled
back or truncated. There is one exception: a crash after a snapshot was installed and before the log was reset to it.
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
"""The amount of log that is applied in one transaction."""


def join_up(log: LogStore, state: StateStore, *, folder: Path) -> None:
    """Checks that the log continues the state, and completes a snapshot installation that a crash interrupted.

    Raises `StoreDamaged`, which names `folder`, if log and state are inconsistent.
    """
    meta = state.view.snapshot_meta
    base_index, _ = log.base
    if base_index > meta.index:
        raise StoreDamaged(folder, f"the log begins after entry {base_index}, but the state ends at {meta.index}")
    joins = meta.index <= log.last_index and log.term(meta.index) == meta.term
    if joins:
        return
    if state.installed_index != meta.index:
        raise StoreDamaged(
            folder,
            f"the state holds entry {meta.index} of term {meta.term}, but the log ends at {log.last_index} without it",
        )
    log.reset_to(meta)


def apply_decided(log: LogStore, state: StateStore, apply_one: Callable[[StateTx, Entry], object]) -> None:
    """Applies all entries that an operator has declared committed (`LogStore.decided_index`).

    The node must not contact its peers before this. Its older state would still list the members that were forcibly
    removed, and a leader among them could make it truncate the entries that were declared committed.
    """
    while state.view.applied_index < log.decided_index:
        first = LogIndex(state.view.applied_index + 1)
        entries = log.entries(first, LogIndex(log.decided_index + 1), APPLIED_BYTES)
        require(bool(entries), f"the log has no entry {first} below its decided end, {log.decided_index}")
        state.apply(entries, apply_one)
        state.refresh()
