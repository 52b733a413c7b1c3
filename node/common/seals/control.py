"""The local socket through which the `seal` commands reach a running node: its address, messages and client.

The socket is in Linux's abstract namespace, so a killed node leaves no file behind. Its name has a random part, so that
another user can't take it first. Both ends check the other's user id with the kernel. A message is one packet of
msgpack, and no response contains a secret.
"""

import hashlib
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from keycluster.cluster.environment import Disk
from keycluster.cluster.wire.admin import SealStatus
from keycluster.node.common.seals.sealing import Seal, SealError, read_sealed
from keycluster.node.common.seals.slots import SlotKey
from keycluster.node.common.settings.seals import SealConfig

MESSAGE_BYTES_MAX: Final = 160 << 10
"""Enough for the largest configuration file and eight slots."""
STEP_S_MAX: Final = 60.0
"""The time limit for a step that uses no seal."""
PREPARE_ATTEMPTS: Final = 3
"""A proof is outdated if the node writes its sealed file while the request is on its way."""
PEER_CREDENTIALS: Final = struct.Struct("iII")
"""The value of SO_PEERCRED: process, user and group id."""


class Retest(Struct, frozen=True, tag=True):
    """Asks the node to test its seals now."""


class Prepare(Struct, frozen=True, tag=True):
    """Asks the node to write `node.resealed` under `seal`, and to test the seals in `config` on it."""

    seal: Seal | tuple[SlotKey, ...]
    """The new seal, or slots to add to the present ones."""
    config: bytes
    """The configuration file's future content."""
    config_file: bytes
    proof: bytes
    """The `access_proof`. A process in another container may have the node's user id, but not its files."""
    invoked_by: Annotated[str, Meta(max_length=64)]
    """The user who ran the command, by the command's own account."""


class Settle(Struct, frozen=True, tag=True):
    """Asks the node to keep the sealed file that its configuration now names."""


class Response(Struct, frozen=True):
    seals: tuple[SealStatus, ...] = ()
    error: str = ""


Request = Retest | Prepare | Settle


class NotListening(SealError):
    """No node accepts seal commands for this data directory."""


def name_prefix(data: Path) -> str:
    """Returns the start of the socket's name, which identifies the data directory under any of its paths."""
    found = data.stat()
    return f"keycluster/seals/{found.st_dev}/{found.st_ino}/"


def access_proof(data: Path, disk: Disk) -> bytes:
    """Returns a value that only a reader of the data directory knows. It changes with each write of `node.sealed`."""
    return hashlib.sha256(read_sealed(data, disk)).digest()


@contextmanager
def connect(data: Path, *tested: SealConfig) -> Iterator[socket.socket]:
    """Connects to the node, with a timeout that lets it test all these seals. Blocking. Raises `NotListening`."""
    names: set[bytes] = set()
    with suppress(OSError):
        prefix = f"@{name_prefix(data)}".encode()
        names = {word[1:] for word in Path("/proc/net/unix").read_bytes().split() if word.startswith(prefix)}
    for name in sorted(names):
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as node:
            node.settimeout(STEP_S_MAX + sum(seal.timeout_seconds for seals in tested for seal in seals.each))
            if node.connect_ex(b"\0" + name):
                continue
            peer = node.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, PEER_CREDENTIALS.size)
            if PEER_CREDENTIALS.unpack(peer)[1] in (0, os.geteuid()):
                yield node
                return
    raise NotListening(
        f"{data} is in use by a process that accepts no seal changes, such as a node that is still starting. "
        "Stop a serving node only if `keycluster seal test` shows a working seal"
    )


@contextmanager
def prepared(request: Prepare, data: Path, disk: Disk, *tested: SealConfig) -> Iterator[socket.socket]:
    """Sends the request with a current proof, and yields the connection. Blocking. Raises `SealError`."""
    for attempts_left in reversed(range(PREPARE_ATTEMPTS)):
        proof = access_proof(data, disk)
        with connect(data, *tested) as node:
            try:
                call(node, msgspec.structs.replace(request, proof=proof))
            except SealError:
                if not attempts_left or proof == access_proof(data, disk):
                    raise
            else:
                yield node
                return


def call(node: socket.socket, request: Request) -> tuple[SealStatus, ...]:
    """Sends a request, and returns the node's test results. Blocking. Raises `SealError`."""
    try:
        node.send(msgspec.msgpack.encode(request))
        response = msgspec.msgpack.decode(node.recv(MESSAGE_BYTES_MAX), type=Response)
    except OSError, msgspec.MsgspecError:
        raise SealError("the running node didn't respond: check its log and `keycluster seal list`") from None
    if response.error:
        raise SealError(response.error)
    return response.seals
