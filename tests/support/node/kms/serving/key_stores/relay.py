"""A TCP relay in front of an HSM node. Stalling it makes the HSM look like a stopped process or a lost machine."""

import trio


class Relay:
    """Accepts connections on loopback and forwards their bytes. `run` reports its address."""

    def __init__(self, target: str) -> None:
        self._target = target
        self._flows = trio.Event()
        self._flows.set()

    def stall(self) -> None:
        """Stops forwarding in both directions. Connections are still accepted."""
        self._flows = trio.Event()

    def go_on(self) -> None:
        self._flows.set()

    async def run(self, task_status: trio.TaskStatus[str]) -> None:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        host, port = listeners[0].socket.getsockname()
        task_status.started(f"{host}:{port}")
        await trio.serve_listeners(self._relay, listeners)

    async def _relay(self, client: trio.SocketStream) -> None:
        host, _, port = self._target.rpartition(":")
        try:
            async with await trio.open_tcp_stream(host, int(port)) as server, trio.open_nursery() as nursery:
                nursery.start_soon(self._pass_on, client, server, nursery.cancel_scope)
                nursery.start_soon(self._pass_on, server, client, nursery.cancel_scope)
        except OSError:
            await client.aclose()  # As if nothing were listening.

    async def _pass_on(self, source: trio.SocketStream, sink: trio.SocketStream, scope: trio.CancelScope) -> None:
        try:
            while content := await source.receive_some(65_536):
                await self._flows.wait()
                await sink.send_all(content)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        await self._flows.wait()
        scope.cancel()
