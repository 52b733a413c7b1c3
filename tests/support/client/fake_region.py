"""An in-process fake of a region that speaks the native protocol over real TLS sockets."""

import os
import socket
import ssl
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from types import TracebackType
from typing import NoReturn, Self

import anyio
import msgspec
from anyio.abc import SocketAttribute, SocketStream, TaskStatus
from anyio.streams.tls import TLSStream
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints, NodeAddress
from keycluster.client.key_client import KeyClient
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire import errors, frames, operations

SECRET = "a secret that only tests use"
ACCESS_KEY_ID = "TESTACCESSKEY0000001"
REGION = "us-east-1"
REFUSAL_SECONDS = 5 if sys.platform == "win32" else 0
"""Extra time to find two stopped nodes. Windows retries a refused connection for about two seconds."""

AnyRequest = frames.Request[msgspec.Raw]
Handler = Callable[[AnyRequest], object]
"""Returns a response or a KmsError, or raises `Drop` or `Hold`."""


class ReplyStream:
    """The sending side of a connection, which a test shares with the task that responds to health checks."""

    def __init__(self, stream: TLSStream) -> None:
        self._stream = stream
        self._lock = anyio.Lock()

    async def send(self, frame: bytes) -> None:
        async with self._lock:
            await self._stream.send(frame)


Held = tuple[ReplyStream, AnyRequest]
"""A request that has no response yet, and the stream that it arrived on."""


@dataclass(frozen=True)
class Authority:
    """A CA that issues server certificates for 127.0.0.1."""

    folder: Path
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @property
    def file(self) -> str:
        return str(self.folder / "ca.pem")

    def server_context(self, host: str = "127.0.0.1") -> tuple[ssl.SSLContext, bytes]:
        """Returns a TLS context with a new server certificate, and the certificate's fingerprint."""
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = certify(key, self.key, self.certificate.subject, host=host)
        file = self.folder / f"{certificate.serial_number}.pem"
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        file.write_bytes(private + certificate.public_bytes(Encoding.PEM))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(file)
        return context, certificate.fingerprint(SHA256())


def certify(
    key: ec.EllipticCurvePrivateKey,
    issuer_key: ec.EllipticCurvePrivateKey,
    issuer: x509.Name | None,
    host: str | None = None,
) -> x509.Certificate:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "node" if host else "test CA")])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(issuer or name, name, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(now - timedelta(hours=1)).not_valid_after(now + timedelta(days=1))
    builder = builder.add_extension(x509.BasicConstraints(ca=host is None, path_length=None), critical=True)
    if host is not None:
        names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))])
        builder = builder.add_extension(names, critical=False)
    return builder.sign(issuer_key, SHA256())


def new_authority(folder: Path) -> Authority:
    key = ec.generate_private_key(ec.SECP256R1())
    authority = Authority(folder, key, certify(key, key, None))
    (folder / "ca.pem").write_bytes(authority.certificate.public_bytes(Encoding.PEM))
    return authority


class Drop(Exception):
    """Raised by a handler to close the connection without a response."""


class Hold(Exception):
    """Raised by a handler to delay the response until `FakeNode.release`."""


def metadata(key_id: str) -> operations.KeyMetadata:
    """Returns key metadata with a placeholder in each required field."""
    required = [member for member in msgspec.structs.fields(operations.KeyMetadata) if member.required]
    made: dict[object, object] = {str: "text", bool: True, float: 1.0}
    values = {member.encode_name: made.get(member.type, ()) for member in required}
    return msgspec.convert({**values, "KeyId": key_id}, operations.KeyMetadata)


def hold(request: AnyRequest) -> NoReturn:
    """A handler that never responds."""
    raise Hold


def drop(request: AnyRequest) -> NoReturn:
    """A handler that closes the connection on every request."""
    raise Drop


def echo(request: AnyRequest) -> object:
    """The default handler: returns a plausible response of the operation's type."""
    if request.operation == "Encrypt":
        wanted = msgspec.msgpack.decode(request.input, type=operations.EncryptRequest)
        return operations.EncryptResponse(
            ciphertext_blob=b"sealed:" + wanted.plaintext,
            key_id=wanted.key_id,
            encryption_algorithm="SYMMETRIC_DEFAULT",
        )
    if request.operation == "CreateKey":
        assert request.request_id is not None, "a change has one"
        return operations.CreateKeyResponse(key_metadata=metadata(request.request_id.hex()))
    if request.operation == "DescribeKey":
        return operations.DescribeKeyResponse(key_metadata=metadata("k"))
    return errors.UnknownOperationException(request.operation)


class FakeNode:
    """A fake node that serves the native API: it performs the real login handshake and responds with `handler`."""

    def __init__(self, authority: Authority, node: str, az: str) -> None:
        self.context, self.fingerprint = authority.server_context()
        self.node = node
        self.az = az
        self.port = 0
        self.handler: Handler = echo
        self.secret = SECRET
        self.claims = (REGION, node)
        self.welcome = {"frame_bytes_max": frames.FRAME_BYTES_MAX, "requests_in_flight_max": 1024}
        self.refusal: frames.Refused | None = None
        self.refuses_after_s = 0.0
        self.is_mute = False
        self.batches: list[list[AnyRequest]] = []
        self.held: list[Held] = []
        self.streams: list[TLSStream] = []
        self.log_ins = 0
        self.connections = 0
        self.revoked: set[str] = set()
        """The access key ids that the node rejects."""
        self.senders: list[str] = []
        """The access key id of each request that reached the handler, except for health checks."""
        self._scope: anyio.CancelScope | None = None

    @property
    def requests(self) -> list[AnyRequest]:
        """The requests received so far, without the client's own health checks and node discovery."""
        own = ("NodeStatus", "ListNodes")
        return [request for batch in self.batches for request in batch if request.operation not in own]

    async def serve(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Listens until `stop`, which closes all connections. A restarted node keeps its port."""
        listener = await anyio.create_tcp_listener(
            local_host="127.0.0.1", local_port=self.port, reuse_port=hasattr(socket, "SO_REUSEPORT")
        )
        self.port = listener.extra(SocketAttribute.local_port)
        with anyio.CancelScope() as self._scope:
            async with listener:
                task_status.started()
                await listener.serve(self._serve_connection)

    def stop(self) -> None:
        assert self._scope is not None, "it serves"
        self._scope.cancel()

    async def _serve_connection(self, raw: SocketStream) -> None:
        gone = (anyio.BrokenResourceError, anyio.EndOfStream, anyio.ClosedResourceError, ssl.SSLError, Drop)
        async with raw:
            if self.is_mute:
                await anyio.sleep_forever()
            with suppress(*gone):
                stream = await TLSStream.wrap(
                    raw, server_side=True, ssl_context=self.context, standard_compatible=False
                )
                await self._converse(stream)

    async def _converse(self, stream: TLSStream) -> None:
        splitter = frames.FrameSplitter(frames.FRAME_BYTES_MAX)
        bodies: list[bytes] = []

        async def next_body() -> bytes:
            while not bodies:
                bodies.extend(splitter.feed(await stream.receive()))
            return bodies.pop(0)

        if not (access_key_id := await self._log_in(stream, next_body)):
            return
        self.log_ins += 1
        self.streams.append(stream)
        sender = ReplyStream(stream)
        self.connections += 1
        try:
            while True:
                batch = frames.decode_requests(await next_body())
                self.batches.append(batch)
                if replies := [reply for each in batch if (reply := self._answer(sender, each, access_key_id))]:
                    await sender.send(frames.encode_replies(replies))
        finally:
            self.connections -= 1

    async def _log_in(self, stream: TLSStream, next_body: Callable[[], Awaitable[bytes]]) -> str:
        """Returns the access key id, or "" if the login fails."""
        hello = frames.decode_client_greeting(await next_body())
        assert isinstance(hello, frames.Hello)
        region, node = self.claims
        challenge = frames.Challenge(os.urandom(32), region, NodeId(node))
        await stream.send(frames.encode_greeting(challenge))
        proof = frames.decode_client_greeting(await next_body())
        assert isinstance(proof, frames.Proof)

        def prove(side: frames.Side, secret: str) -> bytes:
            key = frames.session_key(secret)
            return frames.prove(key, side, hello=hello, challenge=challenge, certificate_sha256=self.fingerprint)

        refused, is_anonymous = self.refusal, hello.access_key_id == frames.ANONYMOUS
        if hello.access_key_id in self.revoked:
            refused = frames.Refused("UnrecognizedClientException", "revoked", False)
        if refused is None and proof.proof != prove(frames.Side.CLIENT, "" if is_anonymous else SECRET):
            refused = frames.Refused("InvalidSignatureException", "wrong secret", False)
        if refused is not None:
            await anyio.sleep(self.refuses_after_s)
            await stream.send(frames.encode_greeting(refused))
            return ""
        welcome = frames.Welcome(prove(frames.Side.SERVER, "" if is_anonymous else self.secret), **self.welcome)
        await stream.send(frames.encode_greeting(welcome))
        return hello.access_key_id

    def _answer(self, stream: ReplyStream, request: AnyRequest, access_key_id: str) -> frames.Reply[object] | None:
        if access_key_id in self.revoked:
            return self.reply(request.id, errors.UnrecognizedClientException("revoked"))
        if request.operation != "NodeStatus":
            self.senders.append(access_key_id)
        try:
            answer = self.handler(request)
        except Hold:
            self.held.append((stream, request))
            return None
        return self.reply(request.id, answer)

    @staticmethod
    def reply(number: int, answer: object) -> frames.Reply[object]:
        if isinstance(answer, errors.KmsError):
            return frames.Reply(number, True, frames.Failure(answer.code, answer.message, answer.retryable))
        return frames.Reply(number, False, answer)

    async def release(self, order: Callable[[list[Held]], list[Held]] | None = None) -> None:
        """Responds to the held requests with `echo`, one frame each, in `order` if one is given."""
        held, self.held = self.held, []
        for stream, request in order(held) if order else held:
            await stream.send(frames.encode_replies([self.reply(request.id, echo(request))]))

    async def hang_up(self) -> None:
        """Closes all connections and keeps listening."""
        for stream in self.streams:
            with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
                await stream.aclose()
        self.streams.clear()


class FakeRegion:
    """Fake nodes, one per zone. Use it with `async with`; `client()` creates a client for it."""

    def __init__(self, authority: Authority, count: int) -> None:
        self.authority = authority
        self.nodes = [FakeNode(authority, f"node-{number}", f"az-{number}") for number in range(1, count + 1)]

    async def __aenter__(self) -> Self:
        self.group = anyio.create_task_group()
        await self.group.__aenter__()
        for node in self.nodes:
            await self.group.start(node.serve)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        self.group.cancel_scope.cancel()
        if isinstance(error, Exception):
            await self.group.__aexit__(None, None, None)
            return False
        return await self.group.__aexit__(kind, error, traceback)

    def endpoints(
        self,
        *,
        nodes: tuple[NodeAddress, ...] | None = None,
        credentials: Credentials | None = None,
        ca_file: str | None = None,
    ) -> Endpoints:
        """Returns endpoints that default to all nodes and the access key that they accept."""
        if nodes is None:
            nodes = tuple(NodeAddress(NodeId(node.node), node.az, "127.0.0.1", node.port) for node in self.nodes)
        credentials = credentials or Credentials(ACCESS_KEY_ID, SECRET)
        return Endpoints(REGION, nodes, credentials, ca_file or self.authority.file)

    def client(
        self,
        *,
        az: str = "az-1",
        timeout: float = 10.0,
        in_flight_max: int = 1024,
        credentials: Credentials | None = None,
        ca_file: str | None = None,
    ) -> KeyClient:
        """Returns a client without node discovery, whose only background requests are health checks."""
        endpoints = self.endpoints(credentials=credentials, ca_file=ca_file)
        return KeyClient(endpoints, az=az, timeout=timeout, in_flight_max=in_flight_max, discover_nodes=False)


RegionOf = Callable[[int], FakeRegion]
"""`region_of(3)`: a region of three nodes, node-1 in az-1 and so on; the client prefers az-1."""
