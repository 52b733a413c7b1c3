"""The client side of the HSM link protocol (`cluster/wire/hsm.py`).

KMS nodes, the admin CLI and other HSM members all use it. One connection multiplexes any number of concurrent
requests. There is no pooling or retry here: failover to other members is up to the caller.
"""

import itertools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import msgspec
import trio
from msgspec import Raw

from keycluster.cluster.environment import ByteStream, DialError, Network, TlsIdentity, Trusted
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.frames import (
    DEADLINE_MS_MAX,
    FRAME_BYTES_MAX,
    FrameMalformed,
    FrameSplitter,
    Reply,
    Request,
    decode_failure,
    decode_replies,
    encode_requests,
)
from keycluster.cluster.wire.hsm import HsmMessage, HsmRefusal, HsmRequest, LogIn, Session, decode_refusal
from keycluster.cluster.wire.hsm_officer import ALL_ANSWERS

READ_BYTES: Final = 256 * 1024
NUMBERS_MAX: Final = 2**32 - 1
ANSWER_S_MAX: Final = 10.0
"""Timeout for requests that have no deadline of their own."""

LOG_IN_S_MAX: Final = 30.0
"""Login timeout. An HSM node hashes passwords one at a time, and each can take seconds on a busy machine."""

SEND_S_MAX: Final = 5.0


class LinkLost(Exception):
    """The connection closed or a response timed out. The outcome of the requests in flight is unknown."""


@dataclass(frozen=True, slots=True)
class HsmMember:
    """An HSM node's address and identity key."""

    node: NodeId
    az: str
    address: str
    identity_key: bytes
    """The member's public key (SubjectPublicKeyInfo, DER)."""


@dataclass(slots=True)
class _PendingBatch:
    """A batch of requests in flight, and the responses received so far."""

    kinds: dict[int, type[HsmRequest]]
    answers: dict[int, HsmMessage | HsmRefusal]
    done: trio.Event


class HsmLink:
    """A client's connection to an HSM node, which carries concurrent requests.

    Open one with `async with connected(...)`.
    """

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        # Not `itertools.cycle`, which keeps every number that it has yielded. Number 0 is for connection errors.
        self._numbers = (count % NUMBERS_MAX + 1 for count in itertools.count())
        self._asked: dict[int, _PendingBatch] = {}
        self._unsent: list[bytes] = []
        self._is_sending = False
        self._lost = ""
        self.lost = trio.Event()
        """Set when the connection becomes unusable."""

    async def ask[M: HsmMessage](
        self, request: HsmRequest, response_type: type[M], *, deadline: float | None = None
    ) -> M:
        """Sends one request and returns its response. Raises `HsmRefusal` or `LinkLost`."""
        [given] = await self.ask_all([request], deadline=deadline)
        if isinstance(given, HsmRefusal):
            raise given
        if not isinstance(given, response_type):
            raise TypeError(f"{type(request).__name__} got an unexpected response: {type(given).__name__}")
        return given

    async def log_in(self, user: str, password: str) -> Session:
        """Logs in as `user`. Raises `HsmRefusal` or `LinkLost`."""
        request = LogIn(user, password)
        return await self.ask(request, Session, deadline=trio.current_time() + LOG_IN_S_MAX)

    async def ask_all(
        self, requests: Sequence[HsmRequest], *, request_ids: Sequence[bytes] = (), deadline: float | None = None
    ) -> list[HsmMessage | HsmRefusal]:
        """Sends the requests in one frame and returns their responses in the same order. Raises `LinkLost`.

        `request_ids` are the ids of the KMS requests that they serve. `deadline` is on trio's clock.
        """
        until = trio.current_time() + ANSWER_S_MAX if deadline is None else deadline
        left_ms = min(max(int((until - trio.current_time()) * 1_000), 1), DEADLINE_MS_MAX)
        asked = _PendingBatch({next(self._numbers): type(request) for request in requests}, {}, trio.Event())
        frame = encode_requests(
            [
                Request(number, type(request).__name__, left_ms, request_id, request)
                for number, request, request_id in itertools.zip_longest(asked.kinds, requests, request_ids)
            ]
        )
        self._asked |= dict.fromkeys(asked.kinds, asked)
        try:
            with trio.move_on_at(until):
                await self._send(frame)
                await asked.done.wait()
        finally:
            for number in asked.kinds:
                self._asked.pop(number, None)
        if len(asked.answers) < len(requests):
            raise LinkLost(self._lost or "the HSM node didn't respond in time")
        return [asked.answers[number] for number in asked.kinds]

    async def _send(self, frame: bytes) -> None:
        """Sends a frame, or queues it for the task that is already sending."""
        if self._lost:
            raise LinkLost(self._lost)
        self._unsent.append(frame)
        if self._is_sending:
            return
        self._is_sending = True
        try:
            while self._unsent:
                content, self._unsent = b"".join(self._unsent), []
                # Shielded, because a partial frame would break the connection for all requests.
                with trio.move_on_after(SEND_S_MAX, shield=True) as scope:
                    await self._stream.send_all(content)
                if scope.cancelled_caught:
                    self.lose("the HSM node isn't reading requests")
                    raise LinkLost(self._lost)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self.lose(f"the connection broke: {error}")
            raise LinkLost(self._lost) from None
        finally:
            self._is_sending = False

    async def read(self) -> None:
        """Receives and dispatches responses until the connection closes."""
        splitter = FrameSplitter(FRAME_BYTES_MAX)
        try:
            while content := await self._stream.receive_some(READ_BYTES):
                for body in splitter.feed(content):
                    for reply in decode_replies(body):
                        self._take(reply)
            self.lose("the HSM node closed the connection")
        except (trio.BrokenResourceError, trio.ClosedResourceError, FrameMalformed, msgspec.MsgspecError) as error:
            self.lose(f"the connection broke: {error}")

    def _take(self, reply: Reply[Raw]) -> None:
        if reply.id == 0:
            raise FrameMalformed(decode_failure(reply.body).message)
        asked = self._asked.get(reply.id)
        if asked is None:  # The caller has timed out or was cancelled.
            return
        asked.answers[reply.id] = _answer(reply, asked.kinds[reply.id])
        if len(asked.answers) == len(asked.kinds):
            asked.done.set()

    def lose(self, reason: str) -> None:
        """Marks the connection unusable, and fails all requests in flight."""
        self._lost = self._lost or reason
        self.lost.set()
        for asked in self._asked.values():
            asked.done.set()


def _answer(reply: Reply[Raw], asked: type[HsmRequest]) -> HsmMessage | HsmRefusal:
    if not reply.failed:
        return msgspec.msgpack.decode(reply.body, type=ALL_ANSWERS[asked])
    return decode_refusal(reply.body)


@asynccontextmanager
async def connected(
    member: HsmMember,
    *,
    network: Network,
    identity: TlsIdentity,
    tenant_ca: Trusted,
    new_link: Callable[[ByteStream], HsmLink] = HsmLink,
) -> AsyncIterator[HsmLink]:
    """Connects to a member for the duration of the block. Raises `LinkLost`."""
    try:
        stream = await network.dial_peer(
            member.address, identity=identity, peer_ca=tenant_ca, expected_public_key=member.identity_key
        )
    except DialError as error:
        raise LinkLost(str(error)) from None
    link, error_of_body = new_link(stream), None
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.read)
            try:
                yield link
            # Re-raised below, outside the nursery, which would wrap it in a group.
            except Exception as error:  # noqa: BLE001
                error_of_body = error
            nursery.cancel_scope.cancel()
    finally:
        link.lose("the connection was closed")
        with trio.CancelScope(shield=True):
            await stream.aclose()
    if error_of_body is not None:
        raise error_of_body
