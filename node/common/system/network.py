"""The production implementation of `Network` (cluster/environment.py): TCP, TLS, and per-port connection limits.

Closing a connection sends a TLS close_notify if that doesn't block, and expects none in return. No protocol here needs
it: each delimits its own messages, so a truncated connection can't make a partial message look complete.
"""

import errno
import ipaddress
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial

import trio

from keycluster.cluster.environment import (
    ADDRESS_NOT_REPORTED,
    DEFAULT_LIMITS,
    AddressReport,
    ByteStream,
    DialError,
    Renewable,
    ServeLimits,
    StreamHandler,
    TlsIdentity,
    Trusted,
)
from keycluster.host.dialling.proxy import Proxy, configured_proxy
from keycluster.host.dialling.resolver import RESOLVER, excluding_lookups
from keycluster.host.dialling.trio_resolver import use_resolver
from keycluster.node.common.identity.pki import CertificateRefused
from keycluster.node.common.settings.addresses import join_address, split_address
from keycluster.node.common.system.acceptor import Acceptor, Handshake, Opening, PortStatistics
from keycluster.node.common.system.hand_over import Inlet, Outlet, hand_to_idlest
from keycluster.node.common.system.proxy_protocol import ProxyHeaders, skip_header
from keycluster.node.common.system.ready_sockets import ReadySockets, Traffic
from keycluster.node.common.system.streams import PlainStream, TlsStream
from keycluster.node.common.system.tls_contexts import ServerContexts, client_context, https_context, load_identity
from keycluster.node.common.system.tunnel import open_tunnel

DIAL_SECONDS_MAX = 5.0
"""The timeout for connecting and the handshake together. Name resolution has its own."""

PEER_UNANSWERED_SECONDS = 2
"""A connection between nodes is closed and redialled if the other machine acknowledges nothing for this long."""

LISTEN_BACKLOG = 1024

ACCEPTS_AT_ONCE = 8
"""The most connections accepted in one turn of the event loop. They then pass each stage together, which keeps its code
in the CPU's caches."""

ACCEPT_RETRY_SECONDS = 0.1
ACCEPT_OUT_OF_RESOURCES = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
"""Errors of accept(2) for lack of descriptors or memory. Closing connections free some, so the listener waits and
retries, as trio's listeners do."""


class RealNetwork:
    """Implements `Network` with this machine's TCP sockets and TLS."""

    def __init__(self, inlets: Mapping[str, Inlet] | None = None) -> None:
        """`inlets` maps each address at which another process listens on this one's behalf to its `Inlet`."""
        self._ports: dict[str, PortStatistics] = {}
        self._inlets = inlets or {}
        self.traffic = Traffic()
        self.outlets: dict[str, list[Outlet]] = {}
        """The other processes that get a share of each address's connections. The lists may change at any time."""

    def statistics(self) -> dict[str, PortStatistics]:
        """Returns the counters of each listening address."""
        return dict(self._ports)

    async def dial_peer(
        self, address: str, *, identity: TlsIdentity, peer_ca: Trusted, expected_public_key: bytes
    ) -> ByteStream:
        context = client_context(peer_ca)
        context.check_hostname = False  # The pinned key proves more than a name, and survives a change of address.
        try:
            load_identity(context, identity)
        except OSError as error:  # Out of file descriptors.
            raise DialError(f"{address} can't be dialled: {error}") from error
        stream = await _dial(address, context, server_hostname=None, is_peer=True)
        if stream.peer_public_key != expected_public_key:
            await stream.aclose()
            raise DialError(f"{address} shows another public key than the one pinned for that node")
        return stream

    async def dial_native(self, address: str, *, client_ca: bytes | None) -> ByteStream:
        host, _ = split_address(address)
        return await _dial(address, client_context(client_ca), server_hostname=host if client_ca else None)

    async def serve_peers(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity],
        peer_ca: Renewable[Trusted],
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        port = _Port(handler, limits, Opening(ServerContexts(identity, peer_ca), _prepare_peer))
        await self._serve(address, port, task_status)

    async def serve_native(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity],
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        # A login is bound to the certificate, and the handler knows only the current one.
        port = _Port(handler, limits, Opening(ServerContexts(identity), needs_current_certificate=True))
        await self._serve(address, port, task_status)

    async def serve_plain(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity] | None = None,
        client_ca: Renewable[Trusted] | None = None,
        proxies: Sequence[str] | None = None,
        skips_proxy_header: bool = False,
        until: Callable[[], Awaitable[None]] | None = None,
        may_be_exposed: bool = False,
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        tls = None if identity is None else ServerContexts(identity, client_ca, oldest=ssl.TLSVersion.TLSv1_2)
        prepare: Callable[[Handshake], Iterable[None]] | None = skip_header if skips_proxy_header else None
        # Without proxies this only explains a stray header, which the HTTP parser of a plain port does well enough.
        if proxies is not None and (proxies or identity is not None):
            prepare = ProxyHeaders(proxies).receive
        port = _Port(handler, limits, Opening(tls, prepare), until=until)
        await self._serve(address, port, task_status, loopback_only=identity is None and not may_be_exposed)

    async def _serve(
        self, address: str, port: _Port, task_status: AddressReport, *, loopback_only: bool = False
    ) -> None:
        if address in self._inlets:
            port.ended = self._inlets[address].ended
            await port.run([self._inlets[address]], self.traffic, lambda: task_status.started(address))
            return
        port.outlets = self.outlets.setdefault(address, [])
        listeners = await _listen(address)
        try:
            if loopback_only and not all(_is_loopback(listener) for listener in listeners):
                raise ValueError(f"{address} is not a loopback address, and without TLS no other is served")
            host, _ = split_address(address)
            bound = join_address(host, listeners[0].getsockname()[1])
            self._ports[bound] = port.statistics
            await port.run(listeners, self.traffic, lambda: task_status.started(bound))
        finally:
            for listener in listeners:
                _close_listener(listener)


async def dial_https(address: str, ca_certificates: tuple[bytes, ...]) -> ByteStream:
    """Implements `Environment.dial_https`."""
    try:
        context = await trio.to_thread.run_sync(https_context, ca_certificates, abandon_on_cancel=True)
    except OSError as error:
        raise DialError(f"the CA certificates for {address} can't be loaded: {error}") from error
    try:
        (host, port), proxy = split_address(address), configured_proxy(os.environ)
    except ValueError as error:
        raise DialError(f"{address} can't be dialled: {error}") from error
    return await _dial(
        address, context, server_hostname=host, proxy=proxy if proxy and proxy.serves(host, port) else None
    )


class _Port:
    """One listening port: accepts connections, runs handshakes, calls the handler, and keeps statistics."""

    def __init__(
        self,
        handler: StreamHandler,
        limits: ServeLimits,
        opening: Opening,
        *,
        until: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.statistics = PortStatistics()
        self.outlets: Sequence[Outlet] = ()
        self.ended: Callable[[], None] = lambda: None
        """Callback that is called when an accepted connection is closed."""
        self._handler = handler
        self._limits = limits
        self._opening = opening
        self._until = until or trio.sleep_forever

    async def run(
        self, listeners: Sequence[socket.socket | Inlet], traffic: Traffic, listening: Callable[[], None]
    ) -> None:
        with ExitStack() as stack:
            ready = stack.enter_context(closing(ReadySockets(traffic)))
            async with trio.open_nursery() as nursery:
                acceptor = Acceptor(self._opening, self._limits, self.statistics, ready, partial(self._opened, nursery))
                stack.callback(acceptor.close)
                nursery.start_soon(ready.run)
                nursery.start_soon(acceptor.run)
                for listener in listeners:
                    if isinstance(listener, Inlet):  # The process that listens decides when to stop.
                        nursery.start_soon(self._accept, listener, acceptor)
                    else:
                        nursery.start_soon(self._listen, listener, acceptor)
                listening()

    async def _listen(self, listener: socket.socket, acceptor: Acceptor) -> None:
        """Accepts connections until the port is to be closed."""
        async with trio.open_nursery() as accepting:
            accepting.start_soon(self._accept, listener, acceptor)
            await self._until()
            accepting.cancel_scope.cancel()
        with suppress(OSError):  # Closing the listener would reset the connections that wait in its backlog.
            for _ in range(LISTEN_BACKLOG):
                self._admit(listener.accept()[0], acceptor)
        _close_listener(listener)

    async def _accept(self, listener: socket.socket | Inlet, acceptor: Acceptor) -> None:
        while True:
            await trio.lowlevel.wait_readable(listener)
            for _ in range(ACCEPTS_AT_ONCE):
                try:
                    accepted, _ = listener.accept()
                except EOFError:
                    return
                except OSError as error:
                    if error.errno in ACCEPT_OUT_OF_RESOURCES:
                        await trio.sleep(ACCEPT_RETRY_SECONDS)
                    break  # Otherwise no connection is left, or one has failed before it was accepted.
                self._admit(accepted, acceptor)

    def _admit(self, accepted: socket.socket, acceptor: Acceptor) -> None:
        if self.outlets and hand_to_idlest(self.outlets, accepted, here=self.statistics.connections):
            accepted.close()
        elif self.statistics.connections >= self._limits.connections_max:
            self.statistics.over_limit += 1
            accepted.close()
            self.ended()
        else:
            self.statistics.accepted += 1
            self.statistics.connections += 1
            acceptor.add(PlainStream(accepted, acceptor.ready))

    def _opened(self, nursery: trio.Nursery, stream: PlainStream | TlsStream | None) -> None:
        if stream is None:
            self._count_closed()
        else:
            nursery.start_soon(self._connection, stream, name="connection")

    async def _connection(self, stream: PlainStream | TlsStream) -> None:
        try:
            await self._handler(stream)
        except* trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        finally:
            stream.close()
            self._count_closed()

    def _count_closed(self) -> None:
        self.statistics.connections -= 1
        self.ended()


def _prepare_peer(handshake: Handshake) -> Iterable[None]:
    handshake.plain.break_when_unanswered(PEER_UNANSWERED_SECONDS)
    return ()


async def _dial(
    address: str,
    context: ssl.SSLContext,
    *,
    server_hostname: str | None,
    is_peer: bool = False,
    proxy: Proxy | None = None,
) -> TlsStream:
    with trio.move_on_after(DIAL_SECONDS_MAX) as timeout, excluding_lookups(timeout):
        plain = await (_connect(address) if proxy is None else _connect(proxy.address, role="the proxy "))
        try:
            if proxy is not None:
                await open_tunnel(plain, proxy, address)
            if is_peer:
                plain.break_when_unanswered(PEER_UNANSWERED_SECONDS)
            stream = TlsStream(plain, context, server_hostname=server_hostname)
            await stream.handshake()
        except ssl.SSLCertVerificationError as error:
            plain.close()
            raise DialError(f"{address} shows a certificate that is not accepted: {error.verify_message}") from error
        except (ssl.SSLError, trio.BrokenResourceError, CertificateRefused) as error:
            plain.close()
            raise DialError(f"{address} does not finish the TLS handshake: {error}") from error
        except BaseException:
            plain.close()
            raise
        return stream
    route = "" if proxy is None else f" through the proxy {proxy.address}"
    raise DialError(f"{address} does not answer{route} within {DIAL_SECONDS_MAX:g} s")


async def _connect(address: str, *, role: str = "") -> PlainStream:
    use_resolver()
    try:
        host, port = split_address(address)
        connected = await trio.open_tcp_stream(host, port)
    except OSError as error:
        raise DialError(f"{role}{address} does not answer: {_reason(error)}") from error
    except ValueError as error:  # The resolver raises it too. A malformed address from a peer must not crash this node.
        raise DialError(f"{address} can't be dialled: {error}") from error
    return PlainStream(socket.socket(fileno=connected.socket.detach()))


def _reason(error: OSError) -> str:
    """Returns the reason why the last of a host's addresses failed. Trio's message says only that all did."""
    cause: BaseException = error.__cause__ or error
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[-1]
    number = cause.errno if isinstance(cause, OSError) else None
    return os.strerror(number) if number is not None and number > 0 else str(cause)  # Resolver errors are negative.


async def _listen(address: str) -> list[socket.socket]:
    """Opens a listening socket for each of the host's addresses. Raises an `OSError` that names the address."""
    host, port = split_address(address)
    use_resolver()
    await RESOLVER.refresh(host, trio.sleep)  # The machine may have got another address since the node last ran.
    try:
        listeners = await trio.open_tcp_listeners(port, host=host, backlog=LISTEN_BACKLOG)
    except OSError as error:
        raise OSError(error.errno, f"can't listen at {address}: {error.strerror or error}") from error
    sockets = [socket.socket(fileno=listener.socket.detach()) for listener in listeners]
    if port == 0:
        # Each of the host's addresses got a different free port. One listener is enough.
        for spare in sockets[1:]:
            spare.close()
        del sockets[1:]
    for listener in sockets:
        listener.setblocking(False)
    return sockets


def _close_listener(listener: socket.socket) -> None:
    if listener.fileno() != -1:
        trio.lowlevel.notify_closing(listener)
        listener.close()


def _is_loopback(listener: socket.socket) -> bool:
    host = str(listener.getsockname()[0])
    return ipaddress.ip_address(host.partition("%")[0]).is_loopback
