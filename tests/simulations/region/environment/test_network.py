"""Simulated dialling and serving behave like node/common/system/network.py, and verify real certificates."""

import pytest
import trio

from keycluster.cluster.environment import (
    DEFAULT_LIMITS,
    ByteStream,
    DialError,
    ServeLimits,
    StreamHandler,
    TlsIdentity,
)
from keycluster.node.common.identity.pki import AuthorityName
from keycluster.simulations.region.environment.process import Process, process_of
from tests.support.simulations.region.hosts import NetworkHosts, authority, identity, public_key, read_to_end, run

PEER_CA = authority(AuthorityName.PEER).certificate
CLIENT_CA = authority(AuthorityName.CLIENT).certificate


async def echo(stream: ByteStream) -> None:
    while content := await stream.receive_some(100):
        await stream.send_all(content.upper())


async def serve_native(
    hosts: NetworkHosts,
    node: str,
    handler: StreamHandler = echo,
    address: str | None = None,
    limits: ServeLimits = DEFAULT_LIMITS,
) -> str:
    async def serve(task_status: trio.TaskStatus[str]) -> None:
        await hosts.of(node).serve_native(
            address or f"{node}.test:7100",
            handler,
            identity=identity(node, name=AuthorityName.CLIENT),
            limits=limits,
            task_status=task_status,
        )

    served: str = await hosts.nursery.start(serve)
    return served


async def serve_plain(hosts: NetworkHosts, node: str, address: str, tls: TlsIdentity | None = None) -> str:
    async def serve(task_status: trio.TaskStatus[str]) -> None:
        await hosts.of(node).serve_plain(address, echo, identity=tls, task_status=task_status)

    served: str = await hosts.nursery.start(serve)
    return served


def test_peers_talk_and_know_each_other() -> None:
    """Each end sees the other's certificate and key, and a dial takes its round trips."""
    seen = []

    async def handler(stream: ByteStream) -> None:
        seen.append((stream.peer_public_key, stream.peer_certificate, stream.peer_address))
        await echo(stream)

    async def main(hosts: NetworkHosts) -> None:
        assert await hosts.serve_peers("n1", handler) == "n1.test:7000"
        stream = await hosts.dial_peer("n2", "n1")
        assert 0.001 < trio.current_time() < 0.01
        assert (stream.peer_public_key, stream.peer_certificate) == (public_key("n1"), identity("n1").certificate)
        assert stream.peer_address == "n1.test:7000"
        await stream.send_all(b"hello")
        assert await stream.receive_some(10) == b"HELLO"
        assert seen == [(public_key("n2"), identity("n2").certificate, "n2:40000")]
        await stream.aclose()
        await trio.sleep(1)
        assert hosts.network.statistics()["n1.test:7000"].connections == 0
        assert hosts.network.statistics()["n1.test:7000"].accepted == 1

    run(main)


def test_dial_refuses_another_key_and_another_authority() -> None:
    """Both the pinned key and the peer CA must match."""

    async def main(hosts: NetworkHosts) -> None:
        await hosts.serve_peers("n1", echo)
        for ca, key, text in (
            (PEER_CA, public_key("n3"), "another public key"),
            (authority(AuthorityName.PEER, "other").certificate, public_key("n1"), "not accepted"),
        ):
            with pytest.raises(DialError, match=text):
                await hosts.of("n2").dial_peer(
                    "n1.test:7000", identity=identity("n2"), peer_ca=ca, expected_public_key=key
                )

    run(main)


@pytest.mark.parametrize(
    "shown",
    [identity("n2", region="other"), identity("n2", name=AuthorityName.CLIENT), None],
    ids=["ca", "use", "none"],
)
def test_peer_port_refuses_other_certificates_after_the_dial(shown: TlsIdentity | None) -> None:
    """The dial succeeds and the first receive fails, as with TLS 1.3."""
    heard = []

    async def handler(stream: ByteStream) -> None:
        heard.append(stream)

    async def main(hosts: NetworkHosts) -> None:
        await hosts.serve_peers("n1", handler)
        if shown is None:
            stream = await hosts.of("n2").dial_native("n1.test:7000", client_ca=None)
        else:
            stream = await hosts.of("n2").dial_peer(
                "n1.test:7000", identity=shown, peer_ca=PEER_CA, expected_public_key=public_key("n1")
            )
        with pytest.raises(trio.BrokenResourceError):
            await stream.receive_some(1)
        assert heard == []
        assert hosts.network.statistics()["n1.test:7000"].handshakes_failed == 1

    run(main)


def test_native_port_is_judged_by_authority_and_host() -> None:
    """With a CA, the certificate must be issued by it and name the host. Without one, the caller verifies it."""

    async def main(hosts: NetworkHosts) -> None:
        await serve_native(hosts, "n1")
        await serve_native(hosts, "n2", address="elsewhere.test:7100")
        stream = await hosts.of("c1").dial_native("n1.test:7100", client_ca=CLIENT_CA)
        await stream.send_all(b"x")
        assert await stream.receive_some(10) == b"X"
        with pytest.raises(DialError, match="Hostname mismatch"):
            await hosts.of("c1").dial_native("elsewhere.test:7100", client_ca=CLIENT_CA)
        with pytest.raises(DialError, match="not accepted"):
            await hosts.of("c1").dial_native("n1.test:7100", client_ca=PEER_CA)
        stream = await hosts.of("c1").dial_native("elsewhere.test:7100", client_ca=None)
        assert stream.peer_certificate == identity("n2", name=AuthorityName.CLIENT).certificate

    run(main)


def test_plain_port_without_tls_wants_loopback() -> None:
    """The real network has the same rule. With a TLS identity any host is allowed."""

    async def main(hosts: NetworkHosts) -> None:
        with pytest.raises(ValueError, match="not a loopback address"):
            await hosts.of("n1").serve_plain("n1.test:8000", echo)
        assert await serve_plain(hosts, "n1", "127.0.0.1:8000") == "127.0.0.1:8000"
        await serve_plain(hosts, "n1", "n1.test:8000", identity("n1", name=AuthorityName.CLIENT))
        for address, tls in (("127.0.0.1:8000", False), ("n1.test:8000", True)):
            stream = await hosts.of("c1").dial_plain(address, tls=tls, client_ca=CLIENT_CA)
            await stream.send_all(b"x")
            assert await stream.receive_some(10) == b"X"
            with pytest.raises(DialError, match="does not finish"):
                await hosts.of("c1").dial_plain(address, tls=not tls)

    run(main)


def test_dial_that_nobody_answers_is_refused_or_times_out() -> None:
    """It fails immediately if the machine refuses it, and after five seconds if nothing responds."""

    async def main(hosts: NetworkHosts) -> None:
        async def dial(text: str) -> float:
            began = trio.current_time()
            with pytest.raises(DialError, match=text):
                await hosts.of("c1").dial_native("n1.test:7101", client_ca=None)
            return trio.current_time() - began

        assert await dial("No route to host") < 0.01
        await serve_native(hosts, "n1")
        assert await dial("Connection refused") < 0.01
        for pair in (("c1", "n1"), ("n1", "c1")):
            hosts.links.cut(*pair)
            assert await dial("within 5 s") == 5
            hosts.links.heal(*pair)
        hosts.network.down("n1", machine=True)
        assert await dial("within 5 s") == 5
        hosts.network.up("n1")
        assert await dial("Connection refused") < 0.01

    run(main)


def test_dial_into_a_short_cut_is_repeated() -> None:
    """The first packet is retransmitted after a second."""

    async def main(hosts: NetworkHosts) -> None:
        await serve_native(hosts, "n1")
        hosts.links.cut("c1", "n1")
        hosts.wire.after(500_000_000, hosts.links.heal, "c1", "n1")
        await hosts.of("c1").dial_native("n1.test:7100", client_ca=CLIENT_CA)
        assert 1 < trio.current_time() < 1.1

    run(main)


def test_stopped_process_finishes_no_handshake() -> None:
    """The dialler waits for it to resume, five seconds at most. Handlers belong to the process."""
    owners = []

    async def handler(stream: ByteStream) -> None:
        owners.append(process_of(trio.lowlevel.current_task()))
        await echo(stream)

    async def main(hosts: NetworkHosts) -> None:
        process = Process("n1")
        hosts.nursery.start_soon(process.run, serve_native, hosts, "n1", handler)

        async def serve() -> None:
            await hosts.of("n1").serve_native(
                "n1.test:7200", handler, identity=identity("n1", name=AuthorityName.CLIENT)
            )

        hosts.nursery.start_soon(Process("n1b").run, serve)
        process = Process("n2")

        async def serve_as_process() -> None:
            await hosts.of("n2").serve_native(
                "n2.test:7200", handler, identity=identity("n2", name=AuthorityName.CLIENT)
            )

        hosts.nursery.start_soon(process.run, serve_as_process)
        await trio.sleep(1)
        process.pause()
        hosts.wire.after(3_000_000_000, process.resume)
        await hosts.of("c1").dial_native("n2.test:7200", client_ca=CLIENT_CA)
        assert 4 < trio.current_time() < 4.1
        assert owners == [process]
        process.pause()
        with pytest.raises(DialError, match="within 5 s"):
            await hosts.of("c1").dial_native("n2.test:7200", client_ca=CLIENT_CA)
        process.resume()
        await trio.sleep(1)
        assert len(owners) == 2
        assert hosts.network.statistics()["n2.test:7200"].connections == 1

    run(main)


def test_one_connection_too_many_is_hung_up_on() -> None:
    """A new connection is accepted again once another closes."""

    async def main(hosts: NetworkHosts) -> None:
        address = await serve_native(hosts, "n1", limits=ServeLimits(connections_max=2))
        dialled = [await hosts.of("c1").dial_native(address, client_ca=CLIENT_CA) for _ in range(2)]
        with pytest.raises(DialError, match="hung up"):
            await hosts.of("c1").dial_native(address, client_ca=CLIENT_CA)
        assert hosts.network.statistics()[address].over_limit == 1
        await dialled[0].aclose()
        await trio.sleep(0.1)
        await hosts.of("c1").dial_native(address, client_ca=CLIENT_CA)

    run(main)


def test_handler_that_breaks_its_stream_ends_its_connection_alone() -> None:
    """Any other exception is our bug, and stops the server."""

    async def broken(stream: ByteStream) -> None:
        raise {b"b": trio.BrokenResourceError, b"c": trio.ClosedResourceError, b"f": ZeroDivisionError}[
            await stream.receive_some(1)
        ]

    async def main(hosts: NetworkHosts) -> None:
        ended = []

        async def serve(task_status: trio.TaskStatus[str]) -> None:
            with pytest.RaisesGroup(ZeroDivisionError):
                await hosts.of("n1").serve_native(
                    "n1.test:0", broken, identity=identity("n1", name=AuthorityName.CLIENT), task_status=task_status
                )
            ended.append(True)

        address = await hosts.nursery.start(serve)
        assert not address.endswith(":0")
        for what in (b"b", b"c", b"f"):
            assert ended == []
            stream = await hosts.of("c1").dial_native(address, client_ca=CLIENT_CA)
            await stream.send_all(what)
            assert await read_to_end(stream) == b""
        assert ended == [True]
        with pytest.raises(DialError, match="refused"):
            await hosts.of("c1").dial_native(address, client_ca=CLIENT_CA)

    run(main)


def test_address_is_taken_once() -> None:
    """The address is free again once its server stops or its process dies."""

    async def main(hosts: NetworkHosts) -> None:
        await serve_native(hosts, "n1")
        with pytest.raises(OSError, match=r"can't listen at n1\.test:7100"):
            await hosts.of("n1").serve_native("n1.test:7100", echo, identity=identity("n1", name=AuthorityName.CLIENT))
        hosts.network.down("n1")
        await serve_native(hosts, "n1")

    run(main)


def test_dead_process_has_no_network_any_more() -> None:
    """Its tasks' network calls block forever. The next process with that name gets its own network."""

    async def main(hosts: NetworkHosts) -> None:
        await serve_native(hosts, "n2")
        old = hosts.of("n1")
        hosts.network.down("n1")
        for call in (
            lambda: old.dial_native("n2.test:7100", client_ca=None),
            lambda: old.serve_native("n1.test:7100", echo, identity=identity("n1", name=AuthorityName.CLIENT)),
        ):
            with trio.move_on_after(100) as scope:
                await call()
            assert scope.cancelled_caught
        await hosts.of("n1").dial_native("n2.test:7100", client_ca=None)

    run(main)


def test_tap_sees_all_that_is_sent() -> None:
    """That includes bytes that never arrive."""

    async def main(hosts: NetworkHosts) -> None:
        tapped = []
        hosts.network.tap = lambda *what: tapped.append(what)
        dialled, accepted = hosts.connect("n1", "n2")
        hosts.links.cut("n1", "n2")
        await dialled.send_all(b"lost")
        await accepted.send_all(bytearray(b"answer"))
        assert tapped == [("n1", "n2", b"lost"), ("n2", "n1", b"answer")]

    run(main)


def test_cancelled_dial_leaves_nothing_behind() -> None:
    """Whenever the dial is cancelled, the server's side is closed too."""

    async def main(hosts: NetworkHosts) -> None:
        address = await serve_native(hosts, "n1")
        for microseconds in range(0, 6_000, 200):
            with trio.move_on_after(microseconds / 1e6):
                stream = await hosts.of("c1").dial_native(address, client_ca=CLIENT_CA)
                await stream.aclose()
        await trio.sleep(1)
        statistics = hosts.network.statistics()[address]
        assert statistics.connections == 0
        assert statistics.accepted > 10

    run(main)


def test_groups_are_near() -> None:
    """Hosts in one AZ have lower latency to each other."""

    async def main(hosts: NetworkHosts) -> None:
        async def ping(one: str, other: str) -> float:
            dialled, accepted = hosts.connect(one, other)
            began = trio.current_time()
            await dialled.send_all(b"x")
            await accepted.receive_some(1)
            return trio.current_time() - began

        hosts.links.place("n1", "a")
        hosts.links.place("n2", "a")
        hosts.links.place("n3", "b")
        assert 0.0001 <= await ping("n1", "n2") <= 0.0003
        assert 0.0003 <= await ping("n1", "n3") <= 0.0009

    run(main)
