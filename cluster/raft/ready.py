"""The Raft core's outputs: the work that its driver has to do after each input."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from keycluster.cluster.raft.messages import Entry, HardState, Message, SnapshotMeta
from keycluster.cluster.types import LogIndex, NodeId


class Persist(msgspec.Struct, frozen=True):
    """One atomic, durable write: remove the entries from `truncate_from` on, append `entries`, replace term and vote.

    Writes complete in the order of their tickets. The driver reports them by `persisted`, and may do so once for
    several, with the newest ticket.
    """

    ticket: int
    hard_state: HardState | None = None
    truncate_from: LogIndex | None = None
    entries: tuple[Entry, ...] = ()


@dataclass(frozen=True, slots=True)
class ReadState:
    """A confirmed read: it may be served from any state that has applied `index`."""

    request: int
    index: LogIndex


@dataclass(frozen=True, slots=True)
class ReadFailed:
    """A read that wasn't confirmed, and may be retried as a new request.

    Either no leader was known, the leader didn't reply in time, leadership changed, or too many reads were pending.
    """

    request: int


ReadAnswer = ReadState | ReadFailed


@dataclass(frozen=True, slots=True)
class SnapshotRead:
    """Asks the driver for `count` bytes at `offset` of the snapshot that was offered to `peer`."""

    peer: NodeId
    meta: SnapshotMeta
    offset: int
    count: int


@dataclass(frozen=True, slots=True)
class IncomingChunk:
    """A snapshot chunk for the driver to store. `offset` 0 begins a new snapshot and discards earlier chunks."""

    meta: SnapshotMeta
    size: int
    offset: int
    data: bytes
    done: bool  # Whether this is the last chunk.


class Ready(msgspec.Struct, frozen=True):
    """A batch of work for the core's driver. These ordering rules hold both within a batch and across batches.

    1. `persist`: write it, in the order of tickets, then call `persisted`. No other field but `snapshot_install` waits
       for it: the core holds back whatever must not happen before the write is durable.
    2. `messages`: send them, in this order for each receiver. They needn't wait for anything. The core resends lost
       ones.
    3. `committed`: apply the entries in order, then call `applied_to`. They are all durable here. The core hands out
       more as these are applied.
    4. `snapshot_chunk`: store it, then call `snapshot_chunk_stored`. There is one at a time.
    5. `snapshot_install`: first finish all earlier `persist` and `committed`. Then verify and install the snapshot,
       reset the log to it, and call `snapshot_installed` or `snapshot_refused`. Until then the core hands out no
       entries to write or to apply.
    6. `snapshots_wanted`: create a snapshot for each peer and call `offer_snapshot`. The core asks again every
       `snapshot_retry_ns`.
    7. `snapshot_reads`: call `snapshot_chunk_read` or `snapshot_read_failed` for each.
    8. `reads`: deliver these results to the callers of `read_index`.

    Many inputs produce no work, and return `NOTHING`. `Ready` is a msgspec struct because creating one takes a fifth of
    the time that a dataclass takes.
    """

    persist: Persist | None = None
    messages: Sequence[tuple[NodeId, Message]] = ()
    committed: Sequence[Entry] = ()
    reads: Sequence[ReadAnswer] = ()
    snapshots_wanted: Sequence[NodeId] = ()
    snapshot_reads: Sequence[SnapshotRead] = ()
    snapshot_chunk: IncomingChunk | None = None
    snapshot_install: SnapshotMeta | None = None


NOTHING: Final = Ready()
