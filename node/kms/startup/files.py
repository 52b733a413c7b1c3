"""Checks a node's data directory and its certificate files."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

from keycluster.cluster.environment import Disk, FolderInUse
from keycluster.cluster.store import log, state
from keycluster.node.common.seals.source import OTHERS_MODE
from keycluster.node.common.system.certificate_files import CertificateFiles
from keycluster.node.common.system.environment import RealClock, RealDisk
from keycluster.node.common.system.operating_system import is_descriptor_of, open_descriptors
from keycluster.node.common.system.paths import can_be_made, user_name
from keycluster.node.kms.config import NodeConfig
from keycluster.node.kms.startup.findings import Finding, NextStart, warning
from keycluster.node.kms.upkeep.consensus.store_executor import LOW_BYTES
from keycluster.node.kms.upkeep.data_directory import LOCK_NAME, LOG_FOLDER, STATE_FOLDER, holds_node, is_unfinished


def is_running(data: Path, disk: Disk) -> bool:
    """Whether a process has locked the data directory."""
    if not os.access(data / LOCK_NAME, os.W_OK):
        return False
    try:
        disk.lock(data / LOCK_NAME)()
    except FolderInUse:
        return True
    return False


def check_data(start: NextStart) -> Iterator[Finding]:
    data, disk = start.config.data, RealDisk()
    if start.running is not None and os.path.realpath(data) != os.path.realpath(start.running.data):
        yield Finding(f"`data` was edited to {data}, but the node's data is in {start.running.data}")
        return
    try:
        found = data.stat()
    except FileNotFoundError:
        if not can_be_made(data):
            yield Finding(f"data: {data} can't be created by {user_name(os.geteuid())}")
        return
    except OSError as error:
        yield Finding(f"data: {data}: {error.strerror}")
        return
    if not stat.S_ISDIR(found.st_mode):
        yield Finding(f"data: {data} is not a directory")
        return
    if not os.access(data, os.R_OK | os.W_OK | os.X_OK):
        yield Finding(
            f"data: {data} belongs to {user_name(found.st_uid)}: run the node, and this command, as that user"
        )
        return
    if found.st_uid != os.geteuid():
        yield warning(f"data: {data} belongs to {user_name(found.st_uid)}: run this command as the node's user")
    if found.st_mode & OTHERS_MODE:
        yield warning(f"data: other users on this machine can access it: chmod 700 {data}")
    if is_unfinished(data, disk):
        yield warning(f"data: `region init` or `node join` was interrupted in {data}: run it again")
    if disk.free(data) < LOW_BYTES:
        yield warning(f"data: the disk has less than {LOW_BYTES >> 30} GiB left")
    if isinstance(start.config, NodeConfig) and holds_node(data, disk):
        yield from _check_databases(data, is_in_use=start.running is not None and start.running.data == data)


def _check_databases(data: Path, *, is_in_use: bool) -> Iterator[Finding]:
    """A running node keeps using a file that was deleted, replaced, or given to another user.

    The files aren't opened, because closing one would release SQLite's locks in this process.
    """
    for file in (data / LOG_FOLDER / log.FILE_NAME, data / STATE_FOLDER / state.FILE_NAME, data / LOCK_NAME):
        others = filter(os.path.lexists, (file, Path(f"{file}-wal"), Path(f"{file}-shm"), file.parent))
        if denied := [path for path in others if not os.access(path, os.R_OK | os.W_OK)]:
            user = user_name(os.geteuid())
            yield Finding(f"data: {user} can't write to {denied[0]}: chown -R {user} {data}")
        elif file.name != LOCK_NAME and not os.path.exists(file):
            yield Finding(f"data: {file} is missing: keep a running node running, and replace it")
        elif file.name != LOCK_NAME and is_in_use and not _is_open(file):
            yield Finding(f"data: {file} is a copy that lacks the latest writes: keep the node running, and replace it")
        elif file.name != LOCK_NAME and is_in_use and not os.path.exists(f"{file}-shm"):
            # A worker process that is started from now on would create its own, and never see a commit.
            yield Finding(f"data: {file}-shm was deleted, which loses nothing: restart one node at a time")


def _is_open(file: Path) -> bool:
    named = file.stat()
    return any(is_descriptor_of(descriptor, named) for descriptor in open_descriptors())


def check_certificate(start: NextStart) -> Iterator[Finding]:
    paths = start.config.balancing.certificate if isinstance(start.config, NodeConfig) else None
    if paths is None or (start.running is not None and start.running.balancing.certificate == paths):
        return
    files = CertificateFiles(paths, RealClock())
    if files.problem:
        yield Finding(f"aws.certificate: {files.problem}")
    elif paths.private_key.stat().st_mode & stat.S_IROTH:
        yield warning(f"aws.private_key: others on this machine can read it: chmod o-r {paths.private_key}")
