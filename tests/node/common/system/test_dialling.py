"""Dialling with name servers that are slow or down, and through a proxy."""

import socket
import ssl
import threading
from contextlib import closing
from types import SimpleNamespace

import anyio
import pytest
import trio

from keycluster import KeyClient, SyncKeyClient
from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import Endpoints, NodeAddress
from keycluster.client.errors import NodeNotTrusted, NodesUnreachable
from keycluster.client.hsm.connection import Connection, ConnectionLost
from keycluster.client.transport import SecureStream, StreamBroken
from keycluster.cluster.environment import DialError
from keycluster.host.dialling import resolver
from keycluster.host.dialling.proxy import VARIABLE, ProxyMalformed, configured_proxy
from keycluster.host.dialling.resolver import RESOLVER, excluding_lookups
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.common.system.known_addresses import FILE_NAME, keep_addresses, load_addresses
from keycluster.node.common.system.network import RealNetwork, dial_https
from keycluster.node.kms.startup import addresses as startup_addresses
from tests.support.connect_proxy import connect_proxy
from tests.support.issuer_server import issuer_server
from tests.support.waiting import SECONDS_MAX

HOST = "issuer.test"
LOOPBACK = ("127.0.0.1",)


def finish_lookups():
    for thread in threading.enumerate():
        if thread.name == "lookup":
            thread.join(SECONDS_MAX)


@pytest.fixture(autouse=True)
def dns(monkeypatch):
    """Replaces the system's resolver. It waits until `responds` is set, and fails if `addresses` is empty."""
    state, real = SimpleNamespace(addresses=LOOPBACK, responds=threading.Event(), asked=[]), socket.getaddrinfo

    def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):
        if flags & socket.AI_NUMERICHOST or "127.0.0." in str(host):
            return real(host, port, family, type, proto, flags)
        state.asked.append(host)
        state.responds.wait(SECONDS_MAX)
        if not state.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
        return [found for address in state.addresses for found in real(address, port, family, type)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(resolver, "PATIENCE_S", 0.01)
    state.responds.set()
    RESOLVER.__init__()
    yield state
    state.responds.set()
    finish_lookups()
    RESOLVER.__init__()


@pytest.fixture(scope="module")
def server():
    with issuer_server(host=HOST) as running:
        running.port, running.tls = running.server_address[1], ssl.create_default_context(cadata=running.ca)
        yield running


async def dial_as_node(server, host=HOST):
    await (await dial_https(f"{host}:{server.port}", (server.ca,))).aclose()


async def dial_as_client(server):
    await (await SecureStream.connect(HOST, server.port, server.tls)).aclose()


async def dial_as_hsm_client(server):
    tls = ssl.create_default_context(cadata=server.ca)
    tls.check_hostname = False
    try:
        Connection(SimpleNamespace(node="h1", address=f"{HOST}:{server.port}", identity_key=b""), tls, timeout_s=30)
    except ConnectionLost as lost:
        if "is not h1" not in str(lost):  # The key is compared after the handshake.
            raise


def resolve(host=HOST, timeout_s=SECONDS_MAX):
    return RESOLVER.resolve_blocking(host, timeout_s)


@pytest.mark.parametrize(
    ("dial", "backend"),
    [(dial_as_node, "trio"), (dial_as_client, "trio"), (dial_as_client, "asyncio"), (dial_as_hsm_client, "trio")],
)
def test_a_dial_falls_back_to_the_last_known_addresses(dns, server, dial, backend):
    dns.addresses = ()
    with pytest.raises((DialError, StreamBroken, ConnectionLost), match="can't be resolved: Temporary failure"):
        anyio.run(dial, server, backend=backend)
    for dns.addresses in (("127.0.0.2", *LOOPBACK), ()):  # Nothing listens at the first address.
        anyio.run(dial, server, backend=backend)
    dns.responds.clear()
    anyio.run(dial, server, backend=backend)


async def test_a_lookup_does_not_use_up_the_timeout_of_its_attempt(dns):
    dns.responds.clear()
    with trio.CancelScope() as timeout, excluding_lookups(timeout):

        async def sleep(seconds):
            assert timeout.deadline > deadline
            dns.responds.set()
            await trio.sleep(seconds)

        deadline = timeout.deadline = trio.current_time() + SECONDS_MAX
        found = await RESOLVER.resolve(HOST, sleep)
    assert found == LOOPBACK
    assert deadline < timeout.deadline < trio.current_time() + SECONDS_MAX


async def test_attempts_share_a_lookup_that_outlives_them(dns, server):
    dns.responds.clear()
    for _ in range(3):
        with trio.move_on_after(0.01):
            await dial_as_client(server)
    dns.responds.set()
    finish_lookups()
    assert dns.asked == [HOST]
    dns.responds.clear()
    await dial_as_client(server)


def test_a_slow_response_replaces_the_known_address(dns):
    resolve()
    dns.responds.clear()
    dns.addresses = ("127.0.0.2",)
    assert resolve() == LOOPBACK
    dns.responds.set()
    finish_lookups()
    assert resolve(timeout_s=0) == dns.addresses


async def test_a_listener_waits_for_its_new_address(dns):
    RESOLVER.restore(b'{"issuer.test": ["127.0.0.2"]}')
    dns.responds.clear()
    threading.Timer(0.1, dns.responds.set).start()
    async with trio.open_nursery() as nursery:
        address = await nursery.start(RealNetwork().serve_plain, f"{HOST}:0", lambda stream: stream.aclose())
        await (await trio.open_tcp_stream(*LOOPBACK, int(address.rpartition(":")[2]))).aclose()
        nursery.cancel_scope.cancel()


async def test_listeners_wait_for_one_lookup_of_their_host(dns):
    RESOLVER.restore(b'{"issuer.test": ["127.0.0.1"]}')
    dns.addresses = ()
    for _ in range(3):
        await RESOLVER.refresh(HOST, trio.sleep)
    assert dns.asked == [HOST]


async def test_a_configuration_check_waits_as_long_as_a_node(dns, autojump_clock):
    dns.responds.clear()
    threading.Timer(0.2, dns.responds.set).start()
    assert await startup_addresses._listening_problem(f"{HOST}:0") is None


def endpoints_of(server, directory, count=1):
    """Nodes whose names the server's certificate lacks, so that `NodeNotTrusted` proves a connection."""
    (directory / "ca").write_text(ssl.DER_cert_to_PEM_cert(server.ca))
    nodes = tuple(NodeAddress(f"n{n}", "a", f"n{n}.test", server.port) for n in range(count))
    return Endpoints("on-prem-1", nodes, Credentials("id", "secret"), str(directory / "ca"))


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
async def test_opening_a_client_outlasts_a_slow_lookup(dns, server, tmp_path, count):
    dns.responds.clear()
    threading.Timer(3.5, dns.responds.set).start()
    with pytest.raises(NodeNotTrusted):
        await KeyClient(endpoints_of(server, tmp_path, count), timeout=3).open()


@pytest.mark.slow
def test_a_call_keeps_its_timeout_and_names_the_pending_lookup(dns, server, tmp_path):
    dns.responds.clear()
    with (
        closing(SyncKeyClient(endpoints_of(server, tmp_path))) as client,
        pytest.raises(NodesUnreachable, match=r"haven't resolved n0\.test"),
    ):
        client.list_keys(timeout=1)


def test_hosts_threads_and_waits_are_bounded(dns, monkeypatch):
    monkeypatch.setattr(resolver, "HOSTS_MAX", 1)
    monkeypatch.setattr(resolver, "LOOKUPS_MAX", 1)
    assert resolve("a.test") == resolve("b.test")
    dns.responds.clear()
    monkeypatch.setattr(resolver, "LOOKUP_S_MAX", 0.01)
    with pytest.raises(socket.gaierror, match="don't respond"):
        trio.run(RESOLVER.resolve, "a.test", trio.sleep)
    with pytest.raises(socket.gaierror, match="too many"):
        resolve("c.test")
    assert resolve("b.test") == LOOPBACK


@pytest.mark.parametrize("damage", [b"", b"\xff", b"[]", b'{"issuer.test": ["a.test"]}', b'{"issuer.test": []}'])
def test_addresses_survive_a_restart_and_a_damaged_file_is_replaced(dns, tmp_path, damage):
    (tmp_path / FILE_NAME).write_bytes(damage)
    keep_addresses(tmp_path, RealDisk())
    dns.addresses = ()
    with pytest.raises(socket.gaierror):
        resolve()
    dns.addresses = LOOPBACK
    resolve()
    finish_lookups()
    RESOLVER.__init__()
    dns.addresses = ()
    load_addresses(tmp_path)
    assert resolve() == LOOPBACK


@pytest.fixture
def proxy(monkeypatch):
    with connect_proxy() as running:
        monkeypatch.setenv(VARIABLE, f"http://kms:s%40cret@{running.address}")
        monkeypatch.setenv("no_proxy", "other.test")
        yield running


async def test_the_proxy_resolves_the_name_and_the_node_verifies_the_server(dns, server, proxy, monkeypatch):
    await dial_as_node(server)
    assert proxy.requests[0].startswith(f"CONNECT {HOST}:{server.port} HTTP/1.1\r\n")
    assert "Proxy-Authorization: Basic a21zOnNAY3JldA==\r\n" in proxy.requests[0]
    with pytest.raises(DialError, match="certificate that is not accepted"):
        await dial_as_node(server, "wrong.test")
    assert dns.asked == []
    monkeypatch.setenv("no_proxy", HOST)
    await dial_as_node(server)
    assert len(proxy.requests) == 2


@pytest.mark.parametrize(
    ("response", "reason"),
    [(b"HTTP/1.0 407 No\r\n\r\nbody", "status 407"), (b"", "no valid"), (b"HTTP/1.1 200 " + bytes(20_000), "no valid")],
    ids=["refuses", "closes", "endless"],
)
async def test_a_failing_proxy_is_named_and_not_bypassed(server, proxy, response, reason):
    proxy.response = response
    with pytest.raises(DialError, match=f"^the proxy {proxy.address} .*{reason}"):
        await dial_as_node(server)


@pytest.mark.parametrize("url", ["a:secret@p:1", "https://a:secret@p", "http://a:secret@p:65536", "http://p/secret"])
def test_a_malformed_proxy_is_rejected_without_quoting_it(url):
    with pytest.raises(ProxyMalformed) as rejected:
        configured_proxy({VARIABLE: url})
    assert "secret" not in str(rejected.value)


def test_no_proxy_lists_domains_networks_and_ports():
    assert configured_proxy({"HTTPS_PROXY": "http://p"}) is None
    proxy = configured_proxy({VARIABLE: "http://p", "NO_PROXY": ".svc, A.test,b.test:8443,10.0.0.0/8,::1"})
    assert not any(proxy.serves(host, 443) for host in ("x.svc", "a.test", "x.a.test.", "10.1.2.3", "::1"))
    assert all(proxy.serves(host, 443) for host in ("xa.test", "b.test", "192.0.2.1"))
    assert not proxy.serves("b.test", 8443)
