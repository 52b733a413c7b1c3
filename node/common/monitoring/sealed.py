"""The ports of a node that is waiting for a seal.

On the monitoring port, `/health` succeeds, and `/ready` gives the reason. The native port tells `status` and `doctor`
only that the node is sealed, and closes clients' connections, so that they try another node.
"""

import threading
from contextlib import suppress
from http import HTTPStatus
from typing import Final, override

import trio

from keycluster.cluster.environment import ByteStream, Network, ServeLimits
from keycluster.cluster.wire.nodes import SEALED_RESPONSE
from keycluster.node.common.http import HttpRequest
from keycluster.node.common.monitoring.listener import PLAIN, Answer, ProbeListener
from keycluster.node.common.server_limits import READ_BYTES
from keycluster.node.common.settings.listeners import MetricsConfig

POLL_S: Final = 0.05
CONNECTION_S_MAX: Final = 1.0
LIMITS: Final = ServeLimits(connections_max=64)


class SealedListener:
    """Serves from the first `report` until `close`, in a thread of its own: the node has no event loop yet."""

    def __init__(self, metrics: MetricsConfig | None, *, network: Network, native: str | None = None) -> None:
        """A monitoring port with TLS stays closed, because the node's certificate is sealed."""
        self._monitoring = None if metrics is None or metrics.tls else _Probes(metrics, network=network, identity=None)
        self._native = native
        self._network = network
        self._is_closed = False
        self._thread = threading.Thread(target=trio.run, args=(self._run_until_closed,), name="sealed", daemon=True)

    def report(self, reason: str) -> None:
        if self._monitoring is not None:
            self._monitoring.reason = reason
        if self._thread.ident is None:
            self._thread.start()

    def close(self) -> None:
        """Returns once the ports are free."""
        self._is_closed = True
        if self._thread.ident is not None:
            self._thread.join()

    async def _run_until_closed(self) -> None:
        async with trio.open_nursery() as nursery:
            if self._monitoring is not None:
                nursery.start_soon(self._monitoring.run, trio.TASK_STATUS_IGNORED)
            if self._native is not None:
                nursery.start_soon(self._serve_native, self._native)
            while not self._is_closed:  # noqa: ASYNC110  # Another thread sets it.
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()

    async def _serve_native(self, address: str) -> None:
        with suppress(OSError):  # The unsealed node reports an address that it can't use.
            await self._network.serve_plain(address, _say_sealed, may_be_exposed=True, limits=LIMITS)


async def _say_sealed(stream: ByteStream) -> None:
    with trio.move_on_after(CONNECTION_S_MAX):
        if (await stream.receive_some(READ_BYTES)).startswith(b"GET "):
            await stream.send_all(SEALED_RESPONSE)


class _Probes(ProbeListener):
    reason = ""

    @override
    async def _answer(self, request: HttpRequest) -> Answer:
        if request.target.partition(b"?")[0] == b"/health":
            return HTTPStatus.OK, b"alive\n", PLAIN
        return HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {self.reason}\n".encode(), PLAIN
