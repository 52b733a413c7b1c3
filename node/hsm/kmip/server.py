"""The KMIP connection handler: one task per connection, which responds to its messages in sequence.

Invalid messages get a KMIP error response. If the error loses the message framing, the connection is then closed.
"""

from typing import Final

import trio

from keycluster.cluster.environment import ByteStream
from keycluster.node.hsm.kmip.clients import KmipClient, NoKmipClient, client_of
from keycluster.node.hsm.kmip.fields import KmipRefusal
from keycluster.node.hsm.kmip.messages import Response, Version, read_request, requested_version, write_answers
from keycluster.node.hsm.kmip.operations import KmipOperations
from keycluster.node.hsm.kmip.spec import VERSIONS, ResultReason, Tag
from keycluster.node.hsm.kmip.ttlv import HEADER_BYTES, CutOff, TtlvError, decode, item_bytes

IDLE_S_MAX: Final = 600.0
"""Idle timeout. It is long because databases keep their connection open between key uses."""
MESSAGE_S_MAX: Final = 10.0
"""Timeout for receiving a message, from its first byte to its last."""
SEND_S_MAX: Final = 10.0

_START: Final = Tag.REQUEST_MESSAGE.to_bytes(3, "big") + b"\x01"


class KmipServer:
    """Serves KMIP connections. The listener calls `serve` for each one."""

    def __init__(self, operations: KmipOperations, *, activating: frozenset[str] = frozenset()) -> None:
        """Creates the server.

        `activating` lists the clients or groups whose new keys start in the Active state. This is for clients such as
        vSphere, which never send Activate.
        """
        self._operations = operations
        self._activating = activating

    async def serve(self, stream: ByteStream) -> None:
        """Serves one connection until the client closes it, is idle for too long, or sends something other than
        KMIP."""
        try:
            while content := await _next_message(stream):
                await _send(stream, await self._answer(stream, content))
        except TtlvError as error:
            await _send(stream, self._refuse(KmipRefusal(ResultReason.INVALID_MESSAGE, str(error))))

    async def _answer(self, stream: ByteStream, content: bytes) -> bytes:
        version = VERSIONS[0]
        try:
            client = self._client(stream)
            message = decode(content)
            version = requested_version(message)
            request = read_request(message)
        except TtlvError as error:
            return self._refuse(KmipRefusal(ResultReason.INVALID_MESSAGE, str(error)))
        except KmipRefusal as refusal:
            return self._refuse(refusal, version)
        return write_answers(
            version,
            await self._operations.carry_out(client, request),
            now_s=self._operations.now_s(),
            bytes_max=request.answer_bytes_max,
            correlation=request.correlation,
        )

    def _client(self, stream: ByteStream) -> KmipClient:
        try:
            now_s = self._operations.now_s()
            certificate, address = stream.peer_certificate or b"", stream.peer_address
            return client_of(certificate, now_s=now_s, address=address, activating=self._activating)
        except NoKmipClient as error:
            raise KmipRefusal(ResultReason.AUTHENTICATION_NOT_SUCCESSFUL, str(error)) from None

    def _refuse(self, refusal: KmipRefusal, version: Version = VERSIONS[0]) -> bytes:
        return write_answers(version, [Response(refusal=refusal)], now_s=self._operations.now_s())


async def _next_message(stream: ByteStream) -> bytes:
    """Reads one message, or returns b"" on EOF or idle timeout. Raises `TtlvError` if the framing is invalid."""
    start = b""
    with trio.move_on_after(IDLE_S_MAX):
        start = await stream.receive_some(HEADER_BYTES)
    if not start:
        return b""
    with trio.move_on_after(MESSAGE_S_MAX):
        header = start + await _exactly(stream, HEADER_BYTES - len(start))
        if not header.startswith(_START):
            raise TtlvError("the message is not a KMIP request")
        return header + await _exactly(stream, item_bytes(header) - HEADER_BYTES)
    raise CutOff("timed out waiting for the rest of the message")


async def _exactly(stream: ByteStream, count: int) -> bytes:
    """Reads exactly `count` bytes, so that no part of the next message is buffered."""
    content = bytearray()
    while len(content) < count:
        received = await stream.receive_some(count - len(content))
        if not received:
            raise CutOff("the message is cut off")
        content += received
    return bytes(content)


async def _send(stream: ByteStream, message: bytes) -> None:
    with trio.move_on_after(SEND_S_MAX) as scope:
        await stream.send_all(message)
    if scope.cancelled_caught:
        raise trio.BrokenResourceError("the client isn't reading its responses")
