"""Group commit: merges several of a replica's writes into one transaction of its log.

Writes that arrive while the disk is busy share the next transaction. The result must be the same as if each had been
done in turn: entries that an earlier write appends and a later one truncates never reach the disk, and the merged
truncation starts at the lowest index of any.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from keycluster.cluster.consensus.replica_ready import ReplicaPersist
from keycluster.cluster.consensus.witness import Acknowledged
from keycluster.cluster.marks import Mark
from keycluster.cluster.raft.messages import Entry, HardState
from keycluster.cluster.types import LogIndex, NodeId

_CUT_TWICE = Mark("one write of the log cuts it off twice", within=("core",))


@dataclass(slots=True)
class LogWrite:
    """The changes of one log transaction. The log is truncated first, and then `entries` are appended."""

    hard_state: HardState | None = None
    truncate_from: LogIndex | None = None
    entries: list[Entry] = field(default_factory=list)
    witness: Mapping[NodeId, Acknowledged] | None = None


def merge_writes(jobs: Sequence[ReplicaPersist]) -> LogWrite:
    """Merges writes into one. A truncation also drops entries of earlier writes in the batch."""
    merged = LogWrite()
    for job in jobs:
        if job.hard_state is not None:
            merged.hard_state = job.hard_state
        if job.truncate_from is not None:
            start = job.truncate_from
            merged.entries = [entry for entry in merged.entries if entry.index < start]
            if merged.truncate_from is None:
                merged.truncate_from = start
            else:
                _CUT_TWICE.hit()
                merged.truncate_from = min(start, merged.truncate_from)
        merged.entries.extend(job.entries)
        if job.witness is not None:
            merged.witness = job.witness
    return merged
