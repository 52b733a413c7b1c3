"""An in-memory `Network`. `SimNetwork.of(name)` returns the `Network` for the node or client of that name.

Dialling, serving and their errors match node/common/system/network.py. Streams and links come from sim_stream.py and
links.py. TLS costs a round trip and checks certificates (trust.py), but encrypts nothing, so `tap` sees plaintext.

The first name that serves at an address owns that address and its host: once n1 has served at `n1.test:7000`, it
belongs to n1 even while n1 is down. As in the real network, a port without TLS needs a loopback host such as
`127.0.0.7` or `localhost`. Here such hosts can be dialled from anywhere, since simulated machines share one address
space.
"""

import errno
import ipaddress
import os
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from itertools import count
from random import Random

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
    each_of,
    present,
)
from keycluster.cluster.types import SECOND
from keycluster.node.common.settings.addresses import join_address, split_address
from keycluster.node.common.system.acceptor import PortStatistics
from keycluster.node.common.system.network import DIAL_SECONDS_MAX
from keycluster.simulations.region.environment import trust
from keycluster.simulations.region.environment.links import Links
from keycluster.simulations.region.environment.pipes import Connection
from keycluster.simulations.region.environment.sim_stream import SimStream
from keycluster.simulations.region.environment.wire import Wire

SYN_RETRY_NS = 1 * SECOND
"""The timeout for the first SYN retransmission (RFC 6298, 2). It doubles each time."""

FIRST_FREE_PORT = 32_768
DIALLERS_PORTS = (40_000, 20_000)
"""The first ephemeral source port, and the number of such ports. They distinguish connections in logs."""


@dataclass(eq=False, slots=True)
class _Listener:
    """An address at which a process serves."""

    owner: str
    handler: StreamHandler
    limits: ServeLimits
    identity: Renewable[TlsIdentity] | None
    client_ca: Renewable[Trusted] | None = None
    """The CA of the client certificates that a peer port requires."""
    statistics: PortStatistics = field(default_factory=PortStatistics)
    nursery: trio.Nursery | None = None
    context: Context | None = None
    """The serving task's context, so that connections belong to its process."""
    takes: Callable[[], bool] | None = None
    """Set only for a child process's listener. Returns whether the parent currently hands connections to that child."""


@dataclass(eq=False, slots=True)
class _Dial:
    """One attempt to connect."""

    name: str
    address: str
    identity: TlsIdentity | None
    tls: bool
    settled: trio.Event = field(default_factory=trio.Event)
    connection: Connection | None = None
    failure: str | None = None
    abandoned: bool = False
    server: TlsIdentity | None = None

    def is_wanted(self) -> bool:
        return not self.abandoned and not self.settled.is_set()

    def settle(self, failure: str | None = None) -> None:
        self.failure = failure
        self.settled.set()


class SimNetwork:
    """The network of all machines. The nemesis uses `links`."""

    def __init__(self, wire: Wire, rng: Random) -> None:
        self.wire = wire
        self.links = Links(wire, rng)
        self._listeners: dict[str, _Listener] = {}
        self._owners: dict[str, str] = {}  # The owner of each address and host.
        self._hosts: dict[str, HostNetwork] = {}
        self._ports = count(FIRST_FREE_PORT)
        self._diallers = count()
        self._rng = rng
        self.handed: dict[str, list[_Listener]] = {}
        """The listeners of child processes, by address. They get some of that address's connections."""

    @property
    def tap(self) -> Callable[[str, str, bytes], object] | None:
        """Called with sender, receiver and bytes of everything that is sent, whether it arrives or not."""
        return self.links.tap

    @tap.setter
    def tap(self, tap: Callable[[str, str, bytes], object] | None) -> None:
        self.links.tap = tap

    def of(self, name: str) -> HostNetwork:
        """Returns the `Network` for the current process of a node or client. After `down`, it returns a new one.

        The caller's machine must be up.
        """
        self.links.up(name)
        if name not in self._hosts:
            self._hosts[name] = HostNetwork(self, name)
        return self._hosts[name]

    def down(self, name: str, *, machine: bool = False) -> None:
        """Simulates the death of a process or its machine. Its ports close, and its streams end as described in
        `Links.down`.

        Any further calls by the dead process on its `Network` block indefinitely.
        """
        host = self._hosts.pop(name, None)
        if host is not None:
            host.is_dead = True
        for address in [address for address, listener in self._listeners.items() if listener.owner == name]:
            del self._listeners[address]
            self.handed.pop(address, None)
        self.links.down(name, machine=machine)

    def up(self, name: str) -> None:
        """Marks the machine as running again."""
        self.links.up(name)

    def statistics(self) -> dict[str, PortStatistics]:
        """Returns the statistics of each listening address."""
        return {address: listener.statistics for address, listener in self._listeners.items()}

    # Called by `HostNetwork`.

    def listen(self, address: str, listener: _Listener) -> str:
        """Binds an address and returns it with its port. Raises `OSError` if it is in use."""
        host, port = split_address(address)
        bound = join_address(host, port or next(self._ports))
        if bound in self._listeners:
            raise OSError(errno.EADDRINUSE, f"can't listen at {address}: {os.strerror(errno.EADDRINUSE)}")
        self._listeners[bound] = listener
        self._owners[bound] = self._owners[host] = listener.owner
        return bound

    def stop_listening(self, address: str, listener: _Listener) -> None:
        """Releases the address, if this listener still has it."""
        if self._listeners.get(address) is listener:
            del self._listeners[address]

    def begin(self, dial: _Dial) -> None:
        """Sends the SYN that opens a connection. `dial` is settled once there is an outcome."""
        host, _ = split_address(dial.address)
        owner = self._owners.get(dial.address) or self._owners.get(host)
        if owner is None:
            self.wire.after(0, dial.settle, f"{dial.address} does not answer: {os.strerror(errno.EHOSTUNREACH)}")
            return
        self.links.carry(
            self.links.link(dial.name, owner), self._knock, dial, owner, retry_ns=SYN_RETRY_NS, wanted=dial.is_wanted
        )

    def _knock(self, dial: _Dial, owner: str) -> None:
        """Handles a SYN that has arrived at the machine."""
        listener = self._listeners.get(dial.address)
        if listener is None:
            self._answer(dial, owner, f"{dial.address} does not answer: {os.strerror(errno.ECONNREFUSED)}")
        elif listener.statistics.connections >= listener.limits.connections_max:
            listener.statistics.over_limit += 1
            self._answer(dial, owner, _unfinished(dial, "the other side hung up"))
        elif dial.tls != (listener.identity is not None):
            self._answer(dial, owner, _unfinished(dial, "the other side speaks something else"))
        else:
            listener.statistics.accepted += 1
            listener.statistics.connections += 1
            # The kernel accepts the connection immediately, but for TLS the process must run to read the client's
            # hello.
            link = self.links.link(owner, dial.name)
            round_trip_ns = link.delay_ns() + link.back.delay_ns() if dial.tls else 0
            self.wire.after(round_trip_ns, self._hand_over, dial, listener)

    def _hand_over(self, dial: _Dial, listener: _Listener) -> None:
        """Starts a task for the connection in the listener's process. If the process is paused, the task runs when it
        resumes."""
        if self._listeners.get(dial.address) is not listener or listener.nursery is None or listener.context is None:
            listener.statistics.connections -= 1
            self._answer(dial, listener.owner, _unfinished(dial, "the other side hung up"))
            return
        own_port = DIALLERS_PORTS[0] + next(self._diallers) % DIALLERS_PORTS[1]
        connection = Connection(
            self.links,
            dialler=(dial.name, join_address(dial.name, own_port)),
            listener=(listener.owner, dial.address),
            between_nodes=listener.client_ca is not None,
        )
        if dial.abandoned:
            connection.dialler.close()
        dial.connection = connection
        children = self.handed.get(dial.address, []).copy()
        listener.context.copy().run(
            listener.nursery.start_soon, self._connection, connection.listener, dial, listener, children
        )

    async def _connection(self, stream: SimStream, dial: _Dial, listener: _Listener, children: list[_Listener]) -> None:
        """Serves a connection in the listening process, or hands it to one of `children`."""
        takers = [
            child for child in children if child.nursery is not None and child.takes is not None and child.takes()
        ]
        taker = self._rng.choice([listener, *takers]) if takers else listener
        if taker is not listener and taker.nursery is not None and taker.context is not None:
            listener.statistics.connections -= 1
            taker.statistics.connections += 1
            taker.context.copy().run(taker.nursery.start_soon, self._connection, stream, dial, taker, [])
            return
        try:
            if listener.identity is not None:
                dial.server = present(listener.identity)
            accepted = _accept_client(stream, dial, listener)
            self._answer(dial, listener.owner, None)
            if accepted:
                await listener.handler(stream)
            else:
                listener.statistics.handshakes_failed += 1
                stream.refuse()
        except* trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        finally:
            listener.statistics.connections -= 1
            stream.close()

    def _answer(self, dial: _Dial, owner: str, failure: str | None) -> None:
        self.links.carry(self.links.link(owner, dial.name), dial.settle, failure, wanted=dial.is_wanted)


class HostNetwork:
    """The `Network` interface for one node or client."""

    def __init__(self, network: SimNetwork, name: str) -> None:
        self.name = name
        self.is_dead = False
        self._network = network
        self._handed: dict[str, Callable[[], bool]] = {}

    def for_child(self, addresses: Collection[str], takes: Callable[[], bool]) -> HostNetwork:
        """Returns the `Network` for a child of this process, as `Children.start` describes."""
        child = HostNetwork(self._network, self.name)
        child._handed = dict.fromkeys(addresses, takes)
        return child

    async def dial_peer(
        self, address: str, *, identity: TlsIdentity, peer_ca: Trusted, expected_public_key: bytes
    ) -> ByteStream:
        trust.require_own_key(identity)
        stream = await self._dial(_Dial(self.name, address, identity, tls=True), peer_ca, host=None)
        if stream.peer_public_key != expected_public_key:
            await stream.aclose()
            raise DialError(f"{address} shows another public key than the one pinned for that node")
        return stream

    async def dial_native(self, address: str, *, client_ca: bytes | None) -> ByteStream:
        host, _ = split_address(address)
        return await self._dial(_Dial(self.name, address, None, tls=True), client_ca, host=host)

    async def dial_plain(self, address: str, *, tls: bool = False, client_ca: bytes | None = None) -> ByteStream:
        """Connects to a port of `serve_plain`, as an AWS SDK does. Only simulated clients use this; it isn't part of
        the interface."""
        host, _ = split_address(address)
        return await self._dial(_Dial(self.name, address, None, tls=tls), client_ca, host=host)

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
        await self._serve(address, _Listener(self.name, handler, limits, identity, peer_ca), task_status)

    async def serve_native(
        self,
        address: str,
        handler: StreamHandler,
        *,
        identity: Renewable[TlsIdentity],
        limits: ServeLimits = DEFAULT_LIMITS,
        task_status: AddressReport = ADDRESS_NOT_REPORTED,
    ) -> None:
        await self._serve(address, _Listener(self.name, handler, limits, identity), task_status)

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
        if identity is None and not may_be_exposed and not _is_loopback(split_address(address)[0]):
            raise ValueError(f"{address} is not a loopback address, and without TLS no other is served")
        if proxies:
            raise ValueError("the simulated network has no proxies")
        await self._serve(address, _Listener(self.name, handler, limits, identity, client_ca), task_status, until)

    async def _serve(
        self,
        address: str,
        listener: _Listener,
        task_status: AddressReport,
        until: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        if self.is_dead:
            await trio.sleep_forever()
        if listener.identity is not None:
            trust.require_own_key(present(listener.identity))
        listener.takes = self._handed.get(address)
        if listener.takes is None:
            bound = self._network.listen(address, listener)
        else:
            bound, serving = address, self._network.handed.get(address, [])
            self._network.handed[address] = [*(other for other in serving if other.nursery is not None), listener]
        async with trio.open_nursery() as nursery:
            listener.nursery, listener.context = nursery, copy_context()
            try:
                task_status.started(bound)
                if until is not None:
                    await until()
                    self._network.stop_listening(bound, listener)
                await trio.sleep_forever()
            finally:  # Inside the nursery: it takes no new tasks once its own have ended, and may be paused there.
                listener.nursery = None
                self._network.stop_listening(bound, listener)

    async def _dial(self, dial: _Dial, ca: Trusted | None, *, host: str | None) -> SimStream:
        if self.is_dead:
            await trio.sleep_forever()
        try:
            with trio.move_on_after(DIAL_SECONDS_MAX):
                self._network.begin(dial)
                await dial.settled.wait()
        finally:
            if not dial.settled.is_set():
                dial.abandoned = True
                if dial.connection is not None:
                    dial.connection.dialler.close()
        if dial.failure is not None:
            raise DialError(dial.failure)
        if dial.abandoned or dial.connection is None:
            raise DialError(f"{dial.address} does not answer within {DIAL_SECONDS_MAX:g} s")
        stream = dial.connection.dialler
        refusal = _judge_server(dial, ca, host)
        if refusal is not None:
            await stream.aclose()
            raise DialError(f"{dial.address} shows a certificate that is not accepted: {refusal}")
        if dial.server is not None:
            stream.peer_certificate = dial.server.certificate
            stream.peer_public_key = trust.public_key_shown(dial.server.certificate)
        return stream


def _judge_server(dial: _Dial, ca: Trusted | None, host: str | None) -> str | None:
    """Returns the reason for rejecting the server's certificate, or None. Without a CA, any certificate is accepted."""
    if dial.server is None or ca is None:
        return None
    refusal = trust.why_refused(dial.server, each_of(ca))
    if refusal is None and host is not None and not trust.names_host(dial.server.certificate, host):
        return f"Hostname mismatch, certificate is not valid for '{host}'."
    return refusal


def _accept_client(stream: SimStream, dial: _Dial, listener: _Listener) -> bool:
    """Whether the listener accepts the dialler. A peer port requires a client certificate."""
    if listener.client_ca is None:
        return True
    if dial.identity is None:
        return False
    certificate = dial.identity.certificate
    if trust.why_refused(dial.identity, each_of(listener.client_ca)) is not None:
        return False
    stream.peer_certificate = certificate
    stream.peer_public_key = trust.public_key_shown(certificate)
    return True


def _unfinished(dial: _Dial, why: str) -> str:
    return f"{dial.address} does not finish the TLS handshake: {why}"


def _is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False
