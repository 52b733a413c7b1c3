"""A node's data folder: its files, and how `init` and `join` create it.

    node.sealed   the node's secrets under its seal (sealing.py)
    node.resealed the same under a new seal, there only while that is changed (seal_change.py)
    log/ state/   the stores, each with a lock of its own
    lock          locked by the process that uses the folder: a running node, `init` or `join`
    unfinished    a mark, there only while `init` or `join` creates the node
    join.sealed   the keys of a joining node, there only until the join is finished

The mark `unfinished` is written before any part of the node and removed after all of it is there. Nothing depends yet
on a node whose folder has the mark, so the next attempt deletes it. A folder with a node and without the mark is never
changed by `init` or `join`.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Disk, Environment, FolderInUse
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.recovery import apply_decided, join_up
from keycluster.cluster.store.rows import SumElsewhere
from keycluster.cluster.store.state import StateStore
from keycluster.node.config import NodeConfig
from keycluster.node.identity.domain_keys import follow_state
from keycluster.node.identity.sealing import PENDING_NAME, SEALED_NAME, NodeSecrets

MARK_NAME = "unfinished"
LOCK_NAME = "lock"
LOG_FOLDER = "log"
STATE_FOLDER = "state"
INCOMING_NAME = "snapshot.in"
BACKUP_NAME = "backup.out"

MARK = b"keycluster init or join did not finish here: run it again\n"


class DirectoryTaken(Exception):
    """The data folder can't be used for a new node. The message is one line that says why."""


@contextmanager
def new_data_folder(data: Path, disk: Disk, *, keep_pending: bool) -> Iterator[None]:
    """Prepares a folder for a new node: locks it, marks it, and deletes what an earlier attempt left.

    The caller creates the node inside the `with` block. At its end the mark is removed, unless the block raised. With
    `keep_pending` the keys of an unfinished join are kept, because the join goes on with them. Blocking. Raises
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
            raise DirectoryTaken(f"{data} holds a node already ({found}): choose another folder")
        disk.replace(data / MARK_NAME, MARK)
        for path in remains:
            disk.remove(path)
        if not keep_pending:
            disk.remove(data / PENDING_NAME)
        yield
        disk.remove(data / MARK_NAME)
        disk.remove(data / PENDING_NAME)  # After the mark: while that is there, a repeated join needs these keys.
    finally:
        unlock()


@dataclass(frozen=True, slots=True)
class Stores:
    log: LogStore
    state: StateStore
    folder: Path
    keyring: Keyring
    """The node's only one. Both stores find their keys in it."""

    @property
    def outgoing(self) -> Path:
        """The snapshot that this node made, to send it to others."""
        return self.folder / "snapshot.out"

    @property
    def incoming(self) -> Path:
        """The snapshot that this node receives, complete or not."""
        return self.folder / INCOMING_NAME

    @property
    def backup(self) -> Path:
        """The copy of the state that clients fetch as a backup."""
        return self.folder / BACKUP_NAME

    @property
    def leftovers(self) -> list[Path]:
        """Snapshot files that an earlier process may have left: deleted before the node runs (security.md, 3)."""
        written = (self.outgoing, self.backup)
        return [self.incoming, *written, *(path.with_name(path.name + ".unfinished") for path in written)]


def open_stores(
    config: NodeConfig,
    secrets: NodeSecrets,
    *,
    environment: Environment,
    wal_pages_large: int | None = None,
    sum_elsewhere: SumElsewhere | None = None,
) -> Stores:
    """Opens and verifies both databases. Blocking. Raises StoreError, and then the node must not start."""
    keyring = secrets.keyring()
    keys = keyring.state_keys(keyring.newest)
    disk, pages = environment.disk, wal_pages_large
    with ExitStack() as opened:
        state_log = LogStore.open(disk, config.data / LOG_FOLDER, keys, wal_pages_large=pages)
        opened.callback(state_log.close)
        if state_log.node not in (None, config.node):
            raise StoreDamaged(config.data / LOG_FOLDER, f"this is the log of node {state_log.node}")
        state = StateStore.open(
            disk, config.data / STATE_FOLDER, keys, wal_pages_large=pages, sum_elsewhere=sum_elsewhere
        )
        opened.callback(state.close)
        join_up(state_log, state, folder=config.data)
        apply_decided(state_log, state, apply_entry)
        follow_state(keyring, state.view, secrets, environment.entropy)
        opened.pop_all()  # Both stay open.
    stores = Stores(state_log, state, config.data, keyring)
    for leftover in stores.leftovers:
        environment.disk.remove(leftover)
    return stores


def lock_data(data: Path, disk: Disk) -> Callable[[], None]:
    """Locks the folder for this process and returns the function that unlocks it. Raises `FolderInUse`."""
    return disk.lock(data / LOCK_NAME)


def is_unfinished(data: Path, disk: Disk) -> bool:
    """Whether `init` or `join` has begun a node here and not finished it. Such a node must not start."""
    return disk.size(data / MARK_NAME) > 0


def holds_node(data: Path, disk: Disk) -> bool:
    """Whether the folder has a complete node."""
    return disk.size(data / SEALED_NAME) > 0 and not is_unfinished(data, disk)


def _remains(data: Path, disk: Disk) -> list[Path]:
    stores = [data / folder / name for folder in (LOG_FOLDER, STATE_FOLDER) for name in disk.list(data / folder)]
    sealed = data / SEALED_NAME
    return [sealed, *stores] if disk.size(sealed) else stores
