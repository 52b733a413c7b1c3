"""The server side of the HSM link protocol (`cluster/wire/hsm.py`).

One task reads each connection. The key operations from one receive are executed as a batch, and their responses sent in
one frame. Other requests get their own task, so that key operations never wait behind a key creation or a login.

If the cluster has a device key, each batch gets a task too. Otherwise a region's probe would wait behind a slow device,
and the region would take the member for hung.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

import msgspec
import structlog
import trio
from msgspec import Raw

from keycluster.cluster.environment import ByteStream
from keycluster.cluster.wire.frames import (
    FRAME_BYTES_MAX,
    GREETING_BYTES_MAX,
    Failure,
    FrameMalformed,
    FrameSplitter,
    Reply,
    Request,
    decode_requests,
    encode_replies,
)
from keycluster.cluster.wire.hsm import (
    Decrypt,
    DeleteKey,
    Encrypt,
    HsmCode,
    HsmFailure,
    HsmMessage,
    HsmRefusal,
    HsmRequest,
    MakeKey,
)
from keycluster.cluster.wire.hsm_applications import UseKey
from keycluster.cluster.wire.hsm_officer import ALL_ANSWERS
from keycluster.node.common.hsm_protocol.facts import KMIP_KEY
from keycluster.node.hsm.client_session import ClientSession
from keycluster.node.hsm.commands import CommandHandler

LOG_IN_S_MAX: Final = 10.0
SEND_S_MAX: Final = 5.0
SLOW_MAX: Final = 64
"""Maximum concurrent requests with their own task, per connection."""
BATCHES_MAX: Final = 256
"""Maximum batches that wait for the device, per connection. At this limit the connection isn't read, so requests age
unnoticed: the device's queue should shed them first."""
READ_BYTES: Final = 256 * 1024

log = structlog.get_logger(__name__)

_TYPES: Final[dict[str, type[HsmRequest]]] = {kind.__name__: kind for kind in ALL_ANSWERS}
_PendingUse = tuple[int, Encrypt | Decrypt, bytes]


@dataclass(frozen=True, slots=True)
class _PendingRequest:
    number: int
    request: HsmRequest
    request_id: bytes
    """Id of the KMS request that caused this one. Empty if there is none."""


class HsmServer:
    """Serves incoming connections that use the HSM nodes' own protocol. The listener calls `serve` for each one."""

    def __init__(self, commands: CommandHandler) -> None:
        self._commands = commands

    async def serve(self, stream: ByteStream) -> None:
        """Serves one connection until its client closes it or breaks the protocol."""
        client = self._commands.arrive(stream)
        if client is None:
            return
        try:
            async with trio.open_nursery() as nursery:
                await _Connection(self._commands, stream, client, nursery).run()
                nursery.cancel_scope.cancel()
        finally:
            self._commands.depart(client)


class _Connection:
    def __init__(
        self, commands: CommandHandler, stream: ByteStream, client: ClientSession, nursery: trio.Nursery
    ) -> None:
        self._commands = commands
        self._stream = stream
        self._client = client
        self._nursery = nursery
        self._slow = 0
        self._batches = trio.Semaphore(BATCHES_MAX)
        self._sending = trio.Lock()

    async def run(self) -> None:
        splitter = FrameSplitter(GREETING_BYTES_MAX if self._client.role is None else FRAME_BYTES_MAX)
        try:
            while content := await self._receive():
                await self._carry_out([asked for body in splitter.feed(content) for asked in decode_requests(body)])
                if self._client.role is not None:
                    splitter.frame_bytes_max = FRAME_BYTES_MAX
                elif self._client.is_application:  # It is over its limit of connections.
                    return
        except FrameMalformed as reason:
            await self._send([Reply(0, True, Failure(HsmCode.INVALID, str(reason), False))])
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return

    async def _receive(self) -> bytes:
        """Returns the received bytes, or b"" on EOF or if the client doesn't log in in time."""
        if self._client.role is not None:
            return await self._stream.receive_some(READ_BYTES)
        with trio.move_on_after(LOG_IN_S_MAX):
            return await self._stream.receive_some(READ_BYTES)
        return b""

    async def _carry_out(self, requests: Sequence[Request[Raw]]) -> None:
        """Executes cryptographic operations, such as Encrypt, inline, and starts a task for each other request."""
        uses: list[_PendingUse] = []
        key_uses: list[tuple[int, UseKey]] = []
        replies: list[Reply[HsmMessage | Failure]] = []
        for request in requests:
            try:
                asked = _PendingRequest(request.id, self._parse(request), request.request_id or b"")
            except HsmRefusal as refusal:
                replies.append(_reply(request.id, refusal))
                continue
            if isinstance(asked.request, Encrypt | Decrypt):
                uses.append((asked.number, asked.request, asked.request_id))
            elif isinstance(asked.request, UseKey):
                key_uses.append((asked.number, asked.request))
            elif self._client.role is None:  # Inline, because later requests depend on the login.
                await self._answer(asked)
            elif self._slow < SLOW_MAX:
                self._slow += 1
                self._nursery.start_soon(self._answer_slowly, asked)
            else:
                replies.append(_reply(request.id, HsmRefusal(HsmCode.THROTTLED, "too many concurrent requests")))
        if uses and self._client.role is not None and self._commands.has_device_key:
            numbers = {number for number, _, _ in uses}
            deadline = trio.current_time() + max(each.deadline_ms for each in requests if each.id in numbers) / 1_000
            await self._batches.acquire()
            self._nursery.start_soon(self._use_slowly, uses, deadline)
        elif uses:
            replies += await self._use(uses)
        if key_uses:
            answers = await self._commands.use_keys(self._client, [request for _, request in key_uses])
            replies += map(_reply, [number for number, _ in key_uses], answers, strict=True)
        if replies:
            await self._send(replies)

    async def _use(self, uses: Sequence[_PendingUse], deadline: float = inf) -> list[Reply[HsmMessage | Failure]]:
        numbers, requests, request_ids = zip(*uses, strict=True)
        return list(
            map(_reply, numbers, await self._commands.use(self._client, requests, request_ids, deadline), strict=True)
        )

    async def _use_slowly(self, uses: Sequence[_PendingUse], deadline: float) -> None:
        try:
            await self._send(await self._use(uses, deadline))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            self._nursery.cancel_scope.cancel()  # A part of the frame may have been sent.
        finally:
            self._batches.release()

    def _parse(self, request: Request[Raw]) -> HsmRequest:
        """Decodes and validates a request. Raises `HsmRefusal`."""
        kind = _TYPES.get(request.operation)
        if kind is None:
            raise HsmRefusal(HsmCode.INVALID, f"there is no operation {request.operation[:64]!r}")
        try:
            decoded = msgspec.msgpack.decode(request.input, type=kind)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise HsmRefusal(HsmCode.INVALID, f"{request.operation}: {error}") from None
        if isinstance(decoded, Encrypt | Decrypt | MakeKey | DeleteKey) and decoded.key == KMIP_KEY:
            raise HsmRefusal(HsmCode.NOT_ALLOWED, "this key is reserved for the HSM node")
        return decoded

    async def _answer_slowly(self, asked: _PendingRequest) -> None:
        try:
            await self._answer(asked)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return
        finally:
            self._slow -= 1

    async def _answer(self, asked: _PendingRequest) -> None:
        answer = await self._commands.carry_out(self._client, asked.request, asked.request_id)
        await self._send([_reply(asked.number, answer)])

    async def _send(self, replies: Sequence[Reply[HsmMessage | Failure]]) -> None:
        content = _encode(replies)
        async with self._sending:
            with trio.move_on_after(SEND_S_MAX) as scope:
                await self._stream.send_all(content)
        if scope.cancelled_caught:
            raise trio.BrokenResourceError("the client isn't reading its responses")


def _encode(replies: Sequence[Reply[HsmMessage | Failure]]) -> bytes:
    """Encodes the replies as one frame, or as several if they exceed the frame limit."""
    content = encode_replies(replies)
    if len(content) <= FRAME_BYTES_MAX or len(replies) == 1:
        return content
    middle = len(replies) // 2
    return _encode(replies[:middle]) + _encode(replies[middle:])


def _reply(number: int, answer: HsmMessage | HsmRefusal) -> Reply[HsmMessage | Failure]:
    if isinstance(answer, HsmRefusal):
        return Reply(number, True, HsmFailure(answer.code, answer.message, answer.retryable, answer.is_revoked))
    return Reply(number, False, answer)
