"""The monitoring port of a node that is waiting for a seal: `/health` succeeds, and `/ready` gives the reason."""

import threading
from http import HTTPStatus
from typing import Final

import trio

from keycluster.cluster.environment import Network
from keycluster.node.api.http import HttpRequest
from keycluster.node.config import MetricsConfig
from keycluster.node.monitoring.listener import PLAIN, Answer, ProbeListener

POLL_S: Final = 0.05


class SealedListener(ProbeListener):
    """Serves from the first `report` until `close`, in a thread of its own: the node has no event loop yet."""

    def __init__(self, config: MetricsConfig, *, network: Network) -> None:
        """`config` must not use TLS, because the node's certificate is sealed."""
        super().__init__(config, network=network, identity=None)
        self._reason = ""
        self._is_closed = False
        self._thread = threading.Thread(target=trio.run, args=(self._run_until_closed,), name="sealed", daemon=True)

    def report(self, reason: str) -> None:
        self._reason = reason
        if self._thread.ident is None:
            self._thread.start()

    def close(self) -> None:
        """Returns once the port is free."""
        self._is_closed = True
        if self._thread.ident is not None:
            self._thread.join()

    async def _run_until_closed(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.run, trio.TASK_STATUS_IGNORED)
            while not self._is_closed:  # noqa: ASYNC110  # Another thread sets it.
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()

    async def _answer(self, request: HttpRequest) -> Answer:
        if request.target.partition(b"?")[0] == b"/health":
            return HTTPStatus.OK, b"alive\n", PLAIN
        return HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {self._reason}\n".encode(), PLAIN
