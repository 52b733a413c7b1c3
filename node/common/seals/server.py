"""A running node's side of `seal change` and `seal test` (control.py).

A change has the steps of change.py, shared between two processes. The command enrols the seals and writes the
configuration, which a sandboxed node can't. The node encrypts its secrets, so they never leave it. The configuration
decides the outcome, as it does after a crash, so a command that dies halfway leaves nothing to repair.
"""

import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from hmac import compare_digest
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.environment import Entropy
from keycluster.cluster.wire.admin import SealStatus
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure
from keycluster.node.common.seals import control
from keycluster.node.common.seals.control import Prepare, Request, Response, Retest
from keycluster.node.common.seals.monitor import SealHealth, SealMonitor
from keycluster.node.common.seals.sealing import RESEALED_NAME, SealedContent, SealError
from keycluster.node.common.seals.slots import extended
from keycluster.node.common.settings.seals import SealConfig, sealing_regions

EVENT_NAME: Final = "ChangeSeals"
RECORD_S_MAX: Final = 10.0
NAME_RANDOM_BYTES: Final = 16

_REQUEST: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class SealChange:
    """The content of a change's audit record."""

    user_id: int
    process_id: int
    invoked_by: str
    seals: tuple[str, ...]
    """The name and kind of each seal that the node is to have."""
    stage: str = "requested"
    """`requested`, and then `completed` or `abandoned`."""


class SealServer:
    """Handles one command at a time, from root or the node's user."""

    def __init__(
        self,
        monitor: SealMonitor,
        file: SealedContent,
        *,
        entropy: Entropy,
        record: Callable[[SealChange], Awaitable[bool]],
        sealed_by: tuple[str, ...] = (),
    ) -> None:
        """`record` writes an audit record, and returns whether it is durable. `sealed_by` has the regions that this
        node tells other regions that it needs."""
        self._monitor = monitor
        self._file = file
        self._entropy = entropy
        self._record = record
        self._sealed_by = sealed_by
        self._data, self._disk = monitor.owner.data, monitor.owner.disk

    def actors(self) -> list[ActorSpec]:
        actors = [ActorSpec("seal tests", self._monitor.run, OnFailure.RESTART)]
        if hasattr(socket, "SO_PEERCRED"):  # macOS has neither this, nor abstract sockets, nor the `seal` commands.
            actors.append(ActorSpec("seal commands", self.run, OnFailure.RESTART))
        return actors

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        prefix = await self._disk.run(partial(control.name_prefix, self._data))
        with trio.socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            await listener.bind(f"\0{prefix}{self._entropy.random_bytes(NAME_RANDOM_BYTES).hex()}")
            listener.listen()
            task_status.started()
            while True:
                client, _ = await listener.accept()
                with client:
                    await self._serve(client)

    async def _serve(self, client: trio.socket.SocketType) -> None:
        peer = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, control.PEER_CREDENTIALS.size)
        process_id, user_id, _ = control.PEER_CREDENTIALS.unpack(peer)
        if user_id not in (0, os.geteuid()):
            return
        request = await _receive(client)
        if not isinstance(request, Retest | Prepare):
            await _send(client, Response(error="the node doesn't understand the request: use its release's command"))
            return
        try:
            if isinstance(request, Retest):
                await self._monitor.refresh()
            else:
                wanted = await self._disk.run(partial(self._check, request))
                names = tuple(f"{seal.name} ({seal.kind})" for seal in wanted.each)
                if isinstance(request.seal, tuple):
                    names += ("all earlier seals",)
                change = SealChange(user_id, process_id, request.invoked_by, names)
                async with self._monitor.lock:
                    await self._change(client, request, wanted, change)
        except (SealError, OSError) as error:
            await _send(client, Response(error=str(error)))
        else:
            await _send(client, Response(self._monitor.health.seals))

    def _check(self, request: Prepare) -> SealConfig:
        """Returns the wanted seals. Blocking. Raises `SealError`."""
        if not compare_digest(request.proof, control.access_proof(self._data, self._disk)):
            raise SealError("the node's sealed file has just changed: run the command again")
        if request.config_file != bytes(self._monitor.config_file.resolve()):
            raise SealError(f"the node runs with another configuration file: {self._monitor.config_file}")
        wanted = self._monitor.parse(request.config)
        if self._monitor.owner.region and sealing_regions(wanted) not in ((), self._sealed_by):
            # Request servers report the regions that the node needed at its start, so a later cycle would be missed.
            raise SealError(
                "a running node can't become dependent on other regions: add a seal of another kind too, and remove "
                "that one while the node is stopped"
            )
        return wanted

    async def _change(
        self, client: trio.socket.SocketType, request: Prepare, wanted: SealConfig, change: SealChange
    ) -> None:
        if not await self._audit(change):  # First, because the new seals open `node.resealed` even if the rest fails.
            raise SealError("the seals are unchanged, because the node can't write the audit record")
        try:
            new = request.seal
            seal = extended(self._file.seal, new, self._entropy) if isinstance(new, tuple) else new
            await self._disk.run(partial(self._file.begin_change, seal))
            results = await self._confirm(client, wanted)
        except SealError, OSError:
            await self._disk.run(self._file.abandon_change)
            await self._audit(replace(change, stage="abandoned"))
            raise
        await self._disk.run(self._file.finish_change)
        await self._monitor.publish(wanted, results)
        await self._audit(replace(change, stage="completed"))

    async def _confirm(self, client: trio.socket.SocketType, wanted: SealConfig) -> tuple[SealStatus, ...]:
        """Tests the new seals, and waits for the command to configure them. Raises `SealError`."""
        results = await self._monitor.test(wanted, RESEALED_NAME)
        if failures := SealHealth(results).failures():
            raise SealError(f"the seals are unchanged, because in the running node {'; '.join(failures)}")
        await _send(client, Response(results))
        await _receive(client)
        if await self._monitor.configured() != wanted:
            raise SealError(
                "the seals are unchanged, because the node doesn't see the new configuration: if that file is mounted "
                "on its own, edit it in place, and use --sync"
            )
        return results

    async def _audit(self, change: SealChange) -> bool:
        log.info("change of seals", stage=change.stage, seals=change.seals, user_id=change.user_id)
        with trio.move_on_after(RECORD_S_MAX):
            return await self._record(change)
        return False


async def _receive(client: trio.socket.SocketType) -> Request | None:
    """Returns None if the client has gone, is silent or sent no valid request."""
    with trio.move_on_after(control.STEP_S_MAX), suppress(OSError, msgspec.MsgspecError, ValueError, RecursionError):
        return _REQUEST.decode(await client.recv(control.MESSAGE_BYTES_MAX))
    return None


async def _send(client: trio.socket.SocketType, response: Response) -> None:
    with trio.move_on_after(control.STEP_S_MAX), suppress(OSError):
        await client.send(msgspec.msgpack.encode(response))
