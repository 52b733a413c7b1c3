"""TLS 1.3 over anyio's sockets, through memory buffers, so that `receive` returns a whole socket read.

anyio's own TLS stream returns one record (16 KiB) at a time, with a pass through the scheduler for each. One task reads
and one writes. Only the writer sends, including OpenSSL's own messages (key updates), so that records stay in order.
"""

import contextlib
import hashlib
import os
import socket
import ssl
from collections.abc import Awaitable

import anyio
from anyio.abc import SocketAttribute, SocketStream

from keycluster.client.errors import NodeNotTrusted
from keycluster.host.dialling.resolver import RESOLVER
from keycluster.host.dialling.trust import load_authorities

SOCKET_READ_BYTES = 65_536
NEXT_ADDRESS_SECONDS = 0.25  # RFC 8305, 5.
CLOSE_SECONDS_MAX = 0.5  # For sending TLS's close_notify: the other side may not read any more.


class StreamBroken(Exception):
    """The connection is unusable. The message gives the reason."""


def client_context(ca_file: str) -> ssl.SSLContext:
    """Creates a context that accepts only TLS 1.3, and only certificates from the region's client CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Checks certificate and host name.
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    load_authorities(context, ca_file)
    return context


class TlsConnector:
    """Connects to the nodes that the CAs in a file certify. The file is read once."""

    def __init__(self, ca_file: str) -> None:
        self._context = client_context(ca_file)

    def __call__(self, host: str, port: int) -> Awaitable[SecureStream]:
        return SecureStream.connect(host, port, context=self._context)

    def trust_digest(self) -> str:
        """Identifies the certificates that it trusts. OpenSSL lists only CAs, so any others are counted."""
        authorities = b"".join(sorted(self._context.get_ca_certs(binary_form=True)))
        return f"{hashlib.sha256(authorities).hexdigest()}/{self._context.cert_store_stats()['x509']}"


class SecureStream:
    """An established TLS connection. Create it with `connect` and close it with `aclose`."""

    def __init__(self, raw: SocketStream, context: ssl.SSLContext, host: str) -> None:
        self._raw = raw
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    @classmethod
    async def connect(cls, host: str, port: int, context: ssl.SSLContext) -> SecureStream:
        """Connects and completes the handshake. Raises `StreamBroken`, or `NodeNotTrusted` for a bad certificate."""
        try:
            raw = await _connect_tcp(host, port)
        except OSError as error:
            reason = error.__cause__ if isinstance(error.__cause__, OSError) else error
            # The event loops' own texts quote the address as a Python tuple. A resolver's numbers aren't errno values.
            is_errno = reason.errno and not isinstance(reason, socket.gaierror)
            text = os.strerror(reason.errno or 0) if is_errno else reason.strerror or reason
            raise StreamBroken(f"connecting failed: {text}") from error
        # Without TCP_NODELAY a small request waits 40 ms for the other side's delayed ACK.
        raw_socket = raw.extra(SocketAttribute.raw_socket)  # noqa: S610  # Not Django's.
        raw_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        stream = cls(raw, context, host)
        try:
            await stream._handshake()
        except BaseException:
            await anyio.aclose_forcefully(raw)
            raise
        return stream

    async def _handshake(self) -> None:
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self.flush()
                if not await self._fetch():
                    raise StreamBroken("the server closed the connection during the TLS handshake") from None
            except ssl.SSLError as error:
                with contextlib.suppress(StreamBroken):
                    await self.flush()  # Sends the alert that tells the other side the reason.
                if isinstance(error, ssl.SSLCertVerificationError):
                    raise NodeNotTrusted(f"its certificate isn't the region's: {error.verify_message}") from error
                raise StreamBroken(f"TLS failed: {error.reason}") from error
            else:
                await self.flush()
                return

    @property
    def certificate(self) -> bytes:
        """The node's certificate (DER). Its chain and its host name have been checked."""
        return self._tls.getpeercert(binary_form=True) or b""

    @property
    def has_output(self) -> bool:
        """Whether `flush` has something to send."""
        return self._outgoing.pending > 0

    def write_nowait(self, content: bytes) -> None:
        """Encrypts and buffers data for `flush`. Raises `StreamBroken`."""
        try:
            self._tls.write(content)
        except ssl.SSLError as error:
            raise StreamBroken(f"TLS failed: {error.reason}") from error

    async def flush(self) -> None:
        """Sends the buffered data. If this is cancelled, part of a record may have been sent: the stream is
        unusable."""
        if encrypted := self._outgoing.read():
            try:
                await self._raw.send(encrypted)
            except (anyio.BrokenResourceError, anyio.ClosedResourceError) as error:
                raise StreamBroken("the connection broke") from error

    async def receive(self) -> bytes:
        """Returns all data from one socket read, or no bytes at the end of the stream."""
        while True:
            try:
                parts = [self._tls.read(SOCKET_READ_BYTES)]
                with contextlib.suppress(ssl.SSLWantReadError):
                    while self._incoming.pending and parts[-1]:
                        parts.append(self._tls.read(SOCKET_READ_BYTES))
                return parts[0] if len(parts) == 1 else b"".join(parts)
            except ssl.SSLWantReadError:
                if not await self._fetch():
                    return b""
            except ssl.SSLError as error:
                raise StreamBroken(f"TLS failed: {error.reason}") from error

    async def _fetch(self) -> bool:
        try:
            encrypted = await self._raw.receive(SOCKET_READ_BYTES)
        except anyio.EndOfStream:
            return False
        except (anyio.BrokenResourceError, anyio.ClosedResourceError) as error:
            raise StreamBroken("the connection broke") from error
        self._incoming.write(encrypted)
        return True

    async def aclose(self) -> None:
        """Sends close_notify if that can be done quickly, and closes. Not interrupted by a cancellation."""
        with anyio.move_on_after(CLOSE_SECONDS_MAX, shield=True):
            with contextlib.suppress(ssl.SSLError, StreamBroken):
                self._queue_close_notify()
                await self.flush()
            await anyio.aclose_forcefully(self._raw)

    def _queue_close_notify(self) -> None:
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.unwrap()


async def _connect_tcp(host: str, port: int) -> SocketStream:
    """Connects to the first of the host's addresses that accepts, with staggered attempts. Raises OSError."""
    addresses = await RESOLVER.resolve(host, anyio.sleep)
    if len(addresses) == 1:
        return await anyio.connect_tcp(addresses[0], port)
    streams, errors = list[SocketStream](), list[OSError]()

    async def attempt(address: str, failed: anyio.Event) -> None:
        try:
            streams.append(await anyio.connect_tcp(address, port))
            attempts.cancel_scope.cancel()
        except OSError as error:
            errors.append(error)
            failed.set()

    try:
        async with anyio.create_task_group() as attempts:
            for address in addresses:
                attempts.start_soon(attempt, address, failed := anyio.Event())
                with anyio.move_on_after(NEXT_ADDRESS_SECONDS):
                    await failed.wait()
        if not streams:
            raise errors[-1]
        return streams.pop(0)
    finally:
        with anyio.CancelScope(shield=True):
            for spare in streams:
                await anyio.aclose_forcefully(spare)
