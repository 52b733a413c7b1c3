"""TCP proxies in front of a node's ports that capture all traffic."""

from collections import defaultdict

import trio

from tests.support.region.dev_region import HOST

READ_BYTES = 65_536


class Tap:
    """Captured traffic, by port and direction. The streams of each are joined by NUL bytes."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._said: dict[str, list[bytearray]] = defaultdict(list)

    async def stand_before(self, name: str, port: int) -> int:
        """Starts a proxy to `port`, and returns the port that it listens on."""
        listeners = await trio.open_tcp_listeners(0, host=HOST)

        async def pass_on(asking: trio.SocketStream) -> None:
            try:
                answering = await trio.open_tcp_stream(HOST, port)
            except OSError:
                await asking.aclose()
                return
            async with asking, answering, trio.open_nursery() as nursery:
                nursery.start_soon(self._pump, f"{name} questions", asking, answering, nursery.cancel_scope)
                nursery.start_soon(self._pump, f"{name} answers", answering, asking, nursery.cancel_scope)

        self._nursery.start_soon(trio.serve_listeners, pass_on, listeners)
        return int(listeners[0].socket.getsockname()[1])

    async def _pump(
        self, name: str, source: trio.SocketStream, sink: trio.SocketStream, scope: trio.CancelScope
    ) -> None:
        said = bytearray()
        self._said[name].append(said)
        try:
            async for content in source:
                said += content
                await sink.send_all(content)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        scope.cancel()

    def said(self) -> dict[str, bytes]:
        return {f"wire: {name}": b"\0".join(map(bytes, streams)) for name, streams in self._said.items()}
