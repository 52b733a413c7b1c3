"""Serves connections from linked regions, on the port of Keycluster's native API (`protocol.py`).

A client counts as unauthenticated until its first signature is verified. Until then, the port's limits on connections,
time and frame size for unauthenticated clients apply. An unauthenticated client can make this node verify one
signature, but can't make the node sign anything. An authenticated region may have a few connections, each with one
request in flight.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import ByteStream, Entropy
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import (
    ConflictException,
    DependencyTimeoutException,
    InvalidSignatureException,
    KeyUnavailableException,
    KmsError,
    SerializationException,
    UnrecognizedClientException,
    UnsupportedOperationException,
)
from keycluster.cluster.wire.frames import (
    NONCE_BYTES,
    Challenge,
    FrameMalformed,
    LinkHello,
    ServerGreeting,
    Side,
    SignedMessage,
    decode_client_greeting,
    encode_greeting,
)
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus
from keycluster.node.kms.upkeep.links.interface import Responder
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

CONNECTIONS_MAX: Final = 8
"""The limit on one link's connections to one process. Another one closes the oldest, which may be a dead leader's."""
IDLE_S_MAX: Final = 60.0


class LinkServer:
    """Authenticates connections from linked regions, and passes their requests to the `respond` callback."""

    def __init__(
        self,
        *,
        region: str,
        node: NodeId,
        consensus: ServerConsensus,
        keyring: Keyring,
        entropy: Entropy,
        refusal: Callable[[Exception], KmsError],
        respond: Responder | None = None,
    ) -> None:
        """Creates the server.

        `respond` handles each request from a linked region. If it raises, `refusal` converts the exception to the error
        that is sent back.
        """
        self.respond = respond
        self._region = region
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._refusal = refusal
        self._connections: dict[str, list[trio.CancelScope]] = {}  # By region, oldest first.

    async def serve(
        self,
        hello: LinkHello,
        stream: ByteStream,
        *,
        certificate_sha256: bytes,
        authenticated: Callable[[], Awaitable[None]],
    ) -> None:
        """Serves a connection from a linked region, whose first message was `hello`.

        The callback `authenticated` runs once the client has proved its identity, and may still reject the connection.
        The caller must enforce a timeout on the handshake up to that point. Raises KmsError with the reason for closing
        the connection.
        """
        reader = FrameReader(stream)
        try:
            session = await self._handshake(hello, stream, reader, certificate_sha256)
            if session is None:
                return
            await authenticated()
            reader.allow_payloads()
            scopes = self._connections.setdefault(hello.region, [])
            with trio.CancelScope() as scope:
                scopes.append(scope)
                try:
                    for oldest in scopes[:-CONNECTIONS_MAX]:
                        oldest.cancel()
                    await self._converse(hello.region, session, stream, reader)
                finally:
                    scopes.remove(scope)
        except MessageRejected as reason:
            raise InvalidSignatureException(f"Region {self._region} closed the connection: {reason}.") from None
        except FrameMalformed as reason:
            raise SerializationException(f"Region {self._region} closed the connection: {reason}.") from None

    async def _handshake(
        self, hello: LinkHello, stream: ByteStream, reader: FrameReader, certificate_sha256: bytes
    ) -> Session | None:
        if hello.version != LINK_VERSION:
            raise UnsupportedOperationException(
                f"Region {self._region} supports version {LINK_VERSION} of the link protocol, not {hello.version}."
            )
        if hello.to_region != self._region:
            raise UnrecognizedClientException(f"This node is in region {self._region}, not in {hello.to_region}.")
        challenge = Challenge(self._entropy.random_bytes(NONCE_BYTES), self._region, self._node)
        await _send(stream, challenge)
        signed = await _receive(reader)
        if signed is None:
            return None
        link = self._load(hello.region)
        if link is None:
            raise self._unknown(hello.region)
        session = Session(link, Side.SERVER, hello=hello, challenge=challenge, certificate_sha256=certificate_sha256)
        try:
            is_open = isinstance(session.verify(signed), Open)
        except MessageRejected:
            is_open = False
        if not is_open:
            raise self._unknown(hello.region)
        self._current(hello.region, session)
        return session

    async def _converse(self, region: str, session: Session, stream: ByteStream, reader: FrameReader) -> None:
        response: Message = Open()
        incarnation: int | None = None
        while True:
            signed = None
            with trio.move_on_after(IDLE_S_MAX):
                await _send(stream, session.sign(response))
                signed = await _receive(reader)
            if signed is None:
                return
            request = session.verify(signed)
            with trio.move_on_after(RESPOND_S_MAX) as scope:
                if isinstance(request, Report):
                    response, incarnation = await self._exchange_reports(region, session, request), request.incarnation
                elif isinstance(request, Payload) and incarnation is not None:
                    response = await self._respond(region, session, incarnation, request)
                else:
                    raise MessageRejected(f"{type(request).__name__} is not expected here")
            if scope.cancelled_caught:
                raise DependencyTimeoutException(f"Node {self._node} of {self._region} timed out.")
            await trio.lowlevel.checkpoint()  # A fast sender must not keep other tasks from running.

    async def _exchange_reports(self, region: str, session: Session, report: Report) -> Report:
        # Checking the lease would count as a request, and so keep an idle node's timers fast.
        if self._consensus.cluster_time() is None:
            raise self._no_lease()
        await store_report(self._current(region, session), report, node=self._node, consensus=self._consensus)
        return own_report(self._current(region, session), self._consensus.view)

    async def _respond(self, region: str, session: Session, incarnation: int, request: Payload) -> Payload | Failed:
        if not self._consensus.may_serve():
            raise self._no_lease()
        link = self._current(region, session)
        check_incarnation(link, incarnation)
        response: Payload | Failed
        try:
            response = await self._run_responder(link, request)
        except Exception as error:  # noqa: BLE001  # Either becomes an error response or stops the node.
            refusal = self._refusal(error)
            if refusal.retryable:
                raise refusal from None
            response = Failed(refusal.code, refusal.message)
        await self._consensus.settled(self._consensus.view.applied_index)
        # The response may have key material, and permission for it may have been revoked while it was prepared.
        latest = self._current(region, session)
        check_incarnation(latest, incarnation)
        if not {*link.record.accounts} <= {*latest.record.accounts}:
            raise self._changed(region)
        return response

    async def _run_responder(self, link: OpenLink, request: Payload) -> Payload:
        if self.respond is None:
            raise UnsupportedOperationException(f"Region {self._region} accepts no payloads.")
        content = await self.respond(link, request.content)
        if len(content) > PAYLOAD_BYTES_MAX:
            raise SerializationException(f"The response exceeds {PAYLOAD_BYTES_MAX:,} bytes.")
        return Payload(content)

    def _load(self, region: str) -> OpenLink | None:
        return open_link(self._consensus.view, region, keyring=self._keyring, entropy=self._entropy)

    def _current(self, region: str, session: Session) -> OpenLink:
        """Reloads the link to `region` from the replicated state, for a connection that is already open.

        Raises KmsError if the link was removed or replaced since the handshake, or if an operator has yet to confirm
        the link after this region was restored or recovered.
        """
        link = self._load(region)
        if link is None:
            raise self._unknown(region)
        if not session.belongs_to(link):
            raise self._changed(region)
        if not link.record.is_open:
            raise ConflictException(
                f"Region {self._region} was restored or recovered, and its operator hasn't confirmed the link yet."
            )
        return link

    def _unknown(self, region: str) -> KmsError:
        """Returns the error for a client that claims to be the linked region `region`, but fails to authenticate.

        The error is the same for a missing link and for a wrong key, so that strangers can't discover which regions are
        linked.
        """
        return UnrecognizedClientException(
            f"Region {self._region} hasn't accepted this offer of {region}, or has removed the link."
        )

    def _changed(self, region: str) -> KmsError:
        return KeyUnavailableException(f"Region {self._region} has changed its link to {region}: connect again.")

    def _no_lease(self) -> KmsError:
        return KeyUnavailableException(f"Node {self._node} of {self._region} can't serve at the moment.")


async def _send(stream: ByteStream, message: ServerGreeting) -> None:
    await stream.send_all(encode_greeting(message))


async def _receive(reader: FrameReader) -> SignedMessage | None:
    body = await reader.read()
    if body is None:
        return None
    try:
        message = decode_client_greeting(body)
    except FrameMalformed:
        message = None
    if not isinstance(message, SignedMessage):
        raise MessageRejected("a message isn't signed")
    return message
