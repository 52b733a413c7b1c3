"""Sends requests to a linked region, over one connection to any of its nodes that responds (`protocol.py`)."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import ByteStream, DialError, Entropy, Network
from keycluster.cluster.types import ClusterTime, NodeId
from keycluster.cluster.wire.errors import KmsError, ValidationException, error_of
from keycluster.cluster.wire.frames import (
    NONCE_BYTES,
    Challenge,
    ClientGreeting,
    FrameMalformed,
    LinkHello,
    Refused,
    ServerGreeting,
    Side,
    SignedMessage,
    certificate_fingerprint,
    decode_server_greeting,
    encode_greeting,
)
from keycluster.host.dialling.resolver import excluding_lookups
from keycluster.node.common.settings.addresses import AddressMalformed, split_address
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus
from keycluster.node.kms.upkeep.links.keys import OpenLink, open_link
from keycluster.node.kms.upkeep.links.peer_reports import check_incarnation, own_report, store_report
from keycluster.node.kms.upkeep.links.protocol import (
    LINK_VERSION,
    PAYLOAD_BYTES_MAX,
    RESPOND_S_MAX,
    Failed,
    FrameReader,
    Message,
    MessageRejected,
    Open,
    Payload,
    Report,
    Session,
)

CONNECT_S_MAX: Final = 3.0
"""The time limit for TCP, TLS and the handshake: four round trips."""
PING_S_MAX: Final = 4.0
CALL_S_MAX: Final = RESPOND_S_MAX + 2.0
FOREIGN_CHARACTERS_MAX: Final = 400


class LinkDown(Exception):
    """No node of the other region has responded. The message says why, for operators."""


class _AttemptFailed(Exception):
    """A request to one node of a linked region has failed.

    `is_refusal` is true if the node rejected it for a reason that isn't transient.
    """

    def __init__(self, reason: str, *, is_refusal: bool = False) -> None:
        super().__init__(reason)
        self.is_refusal = is_refusal


@dataclass(slots=True)
class _Connection:
    address: str
    stream: ByteStream
    reader: FrameReader
    session: Session
    reported: Report | None = None
    """The last report of this region's accounts and addresses that was sent on this connection."""
    peer_incarnation: int = 0

    async def exchange(self, request: Message) -> Message:
        response = await _exchange(self.stream, self.reader, self.session.sign(request))
        if not isinstance(response, SignedMessage):
            raise MessageRejected("a message isn't signed")
        return self.session.verify(response)


class LinkChannel:
    """A client for one linked region. It sends one request at a time. The owner must call `aclose`."""

    def __init__(
        self,
        region: str,
        *,
        node: NodeId,
        consensus: ServerConsensus,
        keyring: Keyring,
        entropy: Entropy,
        network: Network,
    ) -> None:
        self.region = region
        """The other region's name."""
        self.last_contact: ClusterTime | None = None
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._network = network
        self._lock = trio.Lock()
        self._connection: _Connection | None = None
        self._failures = 0  # Selects the address to try next.

    @property
    def link(self) -> OpenLink:
        """The current stored record of the link to the other region. Raises `LinkDown` for a removed or paused link."""
        link = open_link(self._consensus.view, self.region, keyring=self._keyring, entropy=self._entropy)
        if link is None or not link.record.is_open:
            raise LinkDown("the link has been removed, or is held")
        return link

    async def call(self, payload: bytes) -> bytes:
        """Sends a payload and returns the response. Raises the other region's KmsError, or `LinkDown`.

        The other region may receive the payload more than once. It may also have received the payload even if this call
        raises.
        """
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise ValidationException(f"A link's payload has at most {PAYLOAD_BYTES_MAX:,} bytes.")
        response = await self._with_failover(partial(self._send_payload, payload))
        if isinstance(response, Failed):
            raise error_of(response.code, printable(response.message))
        return response.content

    async def ping(self) -> None:
        """Checks that the linked region responds.

        Each region also tells the other its addresses, and the accounts whose keys it replicates. Raises `LinkDown`.
        """
        await self._with_failover(self._exchange_reports)

    async def aclose(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with trio.CancelScope(shield=True):
                await connection.stream.aclose()

    async def _with_failover[T](self, request: Callable[[_Connection], Awaitable[T]]) -> T:
        """Sends a request to the linked region. Tries the open connection first, and then each known address once."""
        async with self._lock:
            link = self.link
            addresses, held = link.record.peer_addresses, self._connection
            if held is not None and not (held.session.belongs_to(link) and held.address in addresses):
                await self.aclose()
            reason, is_refusal = "no address is known", False
            for _ in range(len(addresses) + (self._connection is not None)):
                held = self._connection
                address = addresses[self._failures % len(addresses)] if held is None else held.address
                try:
                    return await self._attempt(address, request)
                except _AttemptFailed as failure:
                    self._failures += 1
                    if failure.is_refusal or not is_refusal:
                        reason, is_refusal = f"{address}: {failure}", failure.is_refusal
            raise LinkDown(reason)

    async def _attempt[T](self, address: str, request: Callable[[_Connection], Awaitable[T]]) -> T:
        is_done = False
        try:
            self._connection = self._connection or await self._connect(address)
            result = await request(self._connection)
            self.last_contact, is_done = self._consensus.cluster_time(), True
        except trio.TooSlowError:
            raise _AttemptFailed("no response in time") from None
        except trio.BrokenResourceError, trio.ClosedResourceError:
            raise _AttemptFailed("the connection was lost") from None
        except (DialError, AddressMalformed) as error:
            raise _AttemptFailed(str(error).removeprefix(f"{address} ")) from None
        except (MessageRejected, FrameMalformed) as error:
            raise _AttemptFailed(str(error), is_refusal=True) from None
        except KmsError as error:
            raise _AttemptFailed(error.message, is_refusal=not error.retryable) from None
        finally:
            if not is_done:  # Also after a cancellation, because the response may still arrive.
                await self.aclose()
        return result

    async def _connect(self, address: str) -> _Connection:
        split_address(address)
        link = self.link
        hello = LinkHello(LINK_VERSION, link.own_region, self.region, self._entropy.random_bytes(NONCE_BYTES))
        with trio.fail_after(CONNECT_S_MAX) as timeout, excluding_lookups(timeout):
            # The signatures cover the server's certificate, so its CA needn't be known.
            stream = await self._network.dial_native(address, client_ca=None)
            try:
                return await _handshake(address, stream, link, hello)
            except BaseException:
                with trio.CancelScope(shield=True):
                    await stream.aclose()
                raise

    async def _exchange_reports(self, connection: _Connection) -> None:
        report = own_report(self.link, self._consensus.view)
        with trio.fail_after(PING_S_MAX):
            response = await connection.exchange(report)
            if not isinstance(response, Report):
                raise MessageRejected(f"{type(response).__name__} is not expected here")
            await store_report(self.link, response, node=self._node, consensus=self._consensus)
        connection.reported, connection.peer_incarnation = report, response.incarnation

    async def _send_payload(self, payload: bytes, connection: _Connection) -> Payload | Failed:
        sent, current = connection.reported, own_report(self.link, self._consensus.view)
        if sent is None or replace(sent, index=current.index) != current:
            await self._exchange_reports(connection)
        if not self._consensus.may_serve():  # The link may have been removed without this node's knowledge.
            raise LinkDown(f"node {self._node} of this region has no lease")
        check_incarnation(self.link, connection.peer_incarnation)
        with trio.fail_after(CALL_S_MAX):
            response = await connection.exchange(Payload(payload))
        if not isinstance(response, Payload | Failed):
            raise MessageRejected(f"{type(response).__name__} is not expected here")
        return response


async def _handshake(address: str, stream: ByteStream, link: OpenLink, hello: LinkHello) -> _Connection:
    reader = FrameReader(stream)
    challenge = await _exchange(stream, reader, hello)
    if not isinstance(challenge, Challenge):
        raise MessageRejected(f"{type(challenge).__name__} is not expected here")
    certificate = certificate_fingerprint(stream.peer_certificate or b"")
    session = Session(link, Side.CLIENT, hello=hello, challenge=challenge, certificate_sha256=certificate)
    connection = _Connection(address, stream, reader, session)
    if not isinstance(response := await connection.exchange(Open()), Open):
        raise MessageRejected(f"{type(response).__name__} is not expected here")
    reader.allow_payloads()
    return connection


async def _exchange(stream: ByteStream, reader: FrameReader, request: ClientGreeting) -> ServerGreeting:
    await stream.send_all(encode_greeting(request))
    body = await reader.read()
    if body is None:
        raise _AttemptFailed("the connection was closed")
    response = decode_server_greeting(body)
    if isinstance(response, Refused):
        raise _AttemptFailed(printable(response.message or response.code), is_refusal=not response.retryable)
    return response


def printable(text: str) -> str:
    """Makes a message from outside this region safe for logs and terminals."""
    return "".join(character if character.isprintable() else "?" for character in text[:FOREIGN_CHARACTERS_MAX])
