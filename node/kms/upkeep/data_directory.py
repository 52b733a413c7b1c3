"""A node's data directory: its files, and how `init` and `join` create it.

    node.sealed   the node's secrets, encrypted under its seal (sealing.py)
    node.resealed the secrets under a new seal; exists only during a seal change (seals/change.py)
    pin-rejected.NAME  identifies a PIN file that the token of seal NAME has rejected (seals/devices.py)
    seal-addresses.NAME  the last known IP addresses of the key service of seal NAME
    log/ state/   the stores, each with its own lock
    lock          locked by the process that uses the directory: a running node, `init` or `join`
    unfinished    a marker; exists only while `init` or `join` is creating the node
    dropped       a marker; `region recover` on another node has dropped this one, which must not start again
    rolled-back   a marker; a peer has shown that this disk lost writes, so the node must not start unless recovered
    quorum-lost   a marker; the node served until its region lost the quorum (membership/quorum_witness.py)
    join.sealed   the keys of a joining node; exists only until the join completes

The `unfinished` marker is written before any part of the node, and removed once the node is complete. Nothing depends
yet on a node whose directory has the marker, so the next attempt deletes that node. `init` and `join` never modify a
directory that has a node and no marker.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from keycluster.cluster import features
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Disk, Environment, FolderInUse
from keycluster.cluster.raft.decisions import DecisionIndex
from keycluster.cluster.raft.log import read_all
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.state_machine.voiding import apply_as_decided
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.log import FILE_NAME as LOG_FILE
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.recovery import apply_decided, join_up
from keycluster.cluster.store.state import FILE_NAME as STATE_FILE
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.store.verification import SumElsewhere
from keycluster.cluster.types import LogIndex
from keycluster.node.common.seals.sealing import PENDING_NAME, SEALED_NAME, NodeSecrets
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.upkeep.identity.domain_keys import follow_state

MARK_NAME = "unfinished"
DROPPED_NAME = "dropped"
ROLLED_BACK_NAME = "rolled-back"
PEER_HISTORIES_NAME = "peer-histories"
QUORUM_LOST_NAME = "quorum-lost"
LOCK_NAME = "lock"
LOG_FOLDER = "log"
STATE_FOLDER = "state"
INCOMING_NAME = "snapshot.in"
BACKUP_NAME = "backup.out"
ARCHIVE_NAME = "archive.out"

MARK = b"keycluster region init or node join did not finish here: run it again\n"


class DirectoryTaken(Exception):
    """The data directory can't be used for a new node. The message is one line that says why."""


@contextmanager
def new_data_folder(data: Path, disk: Disk, *, keep_pending: bool) -> Iterator[None]:
    """Prepares a directory for a new node: locks it, marks it unfinished, and deletes leftovers of an earlier attempt.

    The caller creates the node inside the `with` block. The marker is removed afterwards, unless the block raised.
    `keep_pending` keeps the keys of an unfinished join, so that the join can resume with them. Blocking. Raises
    `DirectoryTaken`.
    """
    disk.make_folder(data)
    try:
        unlock = lock_data(data, disk)
    except FolderInUse as error:
        raise DirectoryTaken(str(error)) from None
    try:
        remains = _remains(data, disk)
        if remains and not is_unfinished(data, disk):
            found = ", ".join(str(path.relative_to(data)) for path in remains)
            raise DirectoryTaken(f"{data} holds a node already ({found}): choose another directory")
        disk.replace(data / MARK_NAME, MARK)
        for path in remains:
            disk.remove(path)
        for marker in (DROPPED_NAME, ROLLED_BACK_NAME, PEER_HISTORIES_NAME, QUORUM_LOST_NAME):
            if marker in disk.list(data):
                disk.remove(data / marker)
        if not keep_pending:
            disk.remove(data / PENDING_NAME)
        yield
        disk.remove(data / MARK_NAME)
        disk.remove(data / PENDING_NAME)  # Last, because a retried join needs these keys while the marker exists.
    finally:
        unlock()


@dataclass(frozen=True, slots=True)
class Stores:
    log: LogStore
    state: StateStore
    folder: Path
    keyring: Keyring
    """The node's keyring of domain keys, which the log store and the state store share."""

    @property
    def outgoing(self) -> Path:
        """Path of the snapshot that this node creates for other members."""
        return self.folder / "snapshot.out"

    @property
    def incoming(self) -> Path:
        """Path of the snapshot that this node is receiving or has received."""
        return self.folder / INCOMING_NAME

    @property
    def backup(self) -> Path:
        """Path of the copy of the state that clients download as a backup."""
        return self.folder / BACKUP_NAME

    @property
    def leftovers(self) -> list[Path]:
        """Snapshot files that an earlier process may have left.

        They are deleted before the node runs (security.md, 3).
        """
        written = (self.outgoing, self.backup, self.folder / ARCHIVE_NAME)
        return [self.incoming, *written, *(path.with_name(path.name + ".unfinished") for path in written)]


def open_stores(
    config: NodeConfig,
    secrets: NodeSecrets,
    *,
    environment: Environment,
    wal_pages_large: int | None = None,
    sum_elsewhere: SumElsewhere | None = None,
) -> Stores:
    """Opens and verifies both databases. Blocking. Raises StoreError, in which case the node must not start."""
    keyring = secrets.keyring()
    keys = keyring.state_keys(keyring.newest)
    disk, pages = environment.disk, wal_pages_large
    with ExitStack() as opened:
        state_log = LogStore.open(disk, config.data / LOG_FOLDER, keys, wal_pages_large=pages)
        opened.callback(state_log.close)
        if state_log.node not in (None, config.node):
            raise StoreDamaged(config.data / LOG_FOLDER, f"this is the log of node {state_log.node}")
        if secrets.version >= features.LOG_OWNER.since:  # A founder's log has no owner yet.
            state_log.bind(config.node)
        state = StateStore.open(
            disk, config.data / STATE_FOLDER, keys, wal_pages_large=pages, sum_elsewhere=sum_elsewhere
        )
        opened.callback(state.close)
        join_up(state_log, state, folder=config.data)
        finish_recovery(state_log, state)
        follow_state(keyring, state.view, secrets, environment.entropy)
        opened.pop_all()  # Both stay open.
    stores = Stores(state_log, state, config.data, keyring)
    for leftover in stores.leftovers:
        environment.disk.remove(leftover)
    return stores


def finish_recovery(state_log: LogStore, state: StateStore) -> None:
    """Applies the entries that `region recover` has declared committed, except for void commands. Blocking."""
    end = state_log.decided_index
    decisions = DecisionIndex(read_all(state_log, LogIndex(state.view.applied_index + 1), LogIndex(end + 1)))
    apply_decided(state_log, state, partial(apply_as_decided, apply_entry, decisions.committed(end)))


def store_bytes(data: Path, disk: Disk) -> int:
    """Returns the size of the log and the state. Blocking."""
    return disk.size(data / LOG_FOLDER / LOG_FILE) + disk.size(data / STATE_FOLDER / STATE_FILE)


def lock_data(data: Path, disk: Disk) -> Callable[[], None]:
    """Locks the data directory for this process and returns the function that unlocks it. Raises `FolderInUse`."""
    return disk.lock(data / LOCK_NAME)


def is_unfinished(data: Path, disk: Disk) -> bool:
    """Whether `init` or `join` started to create a node here and didn't finish. Such a node must not start."""
    return disk.size(data / MARK_NAME) > 0


def is_dropped(data: Path, disk: Disk) -> bool:
    """Whether the node was told that its region continues without it. Such a node must not start."""
    return DROPPED_NAME in disk.list(data)


def is_rolled_back(data: Path, disk: Disk) -> bool:
    """Whether the node has learnt that its disk lacks entries that it had acknowledged."""
    return ROLLED_BACK_NAME in disk.list(data)


def holds_node(data: Path, disk: Disk) -> bool:
    """Whether the directory contains a complete node."""
    return disk.size(data / SEALED_NAME) > 0 and not is_unfinished(data, disk)


def _remains(data: Path, disk: Disk) -> list[Path]:
    stores = [data / folder / name for folder in (LOG_FOLDER, STATE_FOLDER) for name in disk.list(data / folder)]
    sealed = data / SEALED_NAME
    return [sealed, *stores] if disk.size(sealed) else stores
