"""The combined limits of a server and the port below it, over real sockets."""

from functools import partial

import trio

from keycluster.node.common.server_limits import NEWCOMERS, ServerLimits, port_limits, server_limits
from keycluster.node.common.system.network import RealNetwork
from tests.support.node.kms.serving.api.region import ServingRegion


async def test_silent_clients_do_not_keep_others_out() -> None:
    """However many clients connect and send nothing, the next one reaches the server: the oldest unauthenticated
    connection is closed for it."""
    limits = ServerLimits(connections_max=8, unauthenticated_max=8)
    server = ServingRegion(limits=limits).aws_server
    serve = partial(RealNetwork().serve_plain, "127.0.0.1:0", server.serve, limits=port_limits(limits))
    async with trio.open_nursery() as nursery:
        address = await nursery.start(serve)
        port = int(address.rpartition(":")[2])
        silent = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(8 + NEWCOMERS + 1)]
        async with await trio.open_tcp_stream("127.0.0.1", port) as asking:
            await asking.send_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            with trio.fail_after(10):
                assert (await asking.receive_some(12)) == b"HTTP/1.1 404"
        assert server.connections.unauthenticated <= limits.unauthenticated_max
        for stream in silent:
            await stream.aclose()
        nursery.cancel_scope.cancel()


def test_unauthenticated_clients_never_fill_a_server() -> None:
    """They get half of a small server's connections, and the usual number of a large one's."""
    assert [server_limits(count).unauthenticated_max for count in (1, 9, 1_024, 100_000)] == [1, 4, 512, 1_024]
