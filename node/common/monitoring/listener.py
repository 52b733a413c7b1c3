"""The monitoring port: serves `/health`, `/ready` and `/metrics` over HTTP, without authentication.

It must never harm the node. So each connection is limited to one small request and a short time, metrics are rendered
off the event loop and cached for a second, and a node whose port is in use runs without it.

The port ignores a PROXY header from any source, because AWS's Network Load Balancer sends one with its health checks.
"""

from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from http import HTTPStatus
from math import inf
from typing import Final, override

import structlog
import trio
from prometheus_client.core import Metric as Family

from keycluster.cluster.environment import (
    AddressReport,
    ByteStream,
    Network,
    ProcessUsage,
    Renewable,
    ServeLimits,
    TlsIdentity,
)
from keycluster.node.common.http import HttpParser, HttpRequest
from keycluster.node.common.monitoring.families import Format, write
from keycluster.node.common.server_limits import DEFAULT_LIMITS, READ_BYTES
from keycluster.node.common.settings.listeners import MetricsConfig

CONNECTION_S_MAX: Final = 10.0
"""Time limit for one connection. Equal to Prometheus' default scrape timeout."""
KEPT_S: Final = 1.0
"""Time for which rendered metrics are cached. Each format is rendered at most once in this time."""
READ_REST_S: Final = 1.0
LISTEN_AGAIN_S: Final = 10.0
LIMITS: Final = replace(DEFAULT_LIMITS, head_bytes_max=8_192, body_bytes_max=0, pipelined_max=1)
PLAIN: Final = "text/plain; charset=utf-8"

Answer = tuple[HTTPStatus, bytes, str]
"""An HTTP response: status, body and content type."""

log = structlog.get_logger(__name__)


class ProbeListener:
    """An HTTP server on the monitoring port. A subclass supplies the responses. `run` is a supervised actor."""

    def __init__(self, config: MetricsConfig, *, network: Network, identity: Renewable[TlsIdentity] | None) -> None:
        self._config = config
        self._network = network
        self._identity = identity if config.tls else None

    async def run(self, task_status: AddressReport) -> None:
        """Serves until cancelled, retrying if the port is in use.

        The default port is not retried: it belongs to another node on this machine, and would otherwise move between
        the nodes.
        """
        is_told = False
        while True:
            try:
                await self._network.serve_plain(
                    self._config.listen,
                    self.serve,
                    identity=self._identity,
                    skips_proxy_header=True,
                    limits=ServeLimits(connections_max=self._config.connections_max),
                    task_status=task_status,
                )
            except OSError as error:
                if not is_told:
                    log.warning("can't serve metrics: set [metrics] listen to another address", reason=str(error))
                is_told = True
            task_status.started(self._config.listen)
            if self._config.is_default:
                return
            await trio.sleep(LISTEN_AGAIN_S)

    async def serve(self, stream: ByteStream) -> None:
        """Serves one HTTP request."""
        with trio.move_on_after(CONNECTION_S_MAX), closing(HttpParser(LIMITS)) as parser:
            request = await _read(stream, parser)
            if request is not None:
                status, body, content_type = await self._answer(request)
                await stream.send_all(_encode(status, body, content_type, to_head=request.method == b"HEAD"))
            elif parser.refusal is not None:
                status = HTTPStatus(parser.refusal.status)
                await stream.send_all(_encode(status, _line(status.phrase), PLAIN))
                # Closing a socket with unread bytes resets the connection, which could lose the response.
                with trio.move_on_after(READ_REST_S):
                    while await stream.receive_some(READ_BYTES):
                        pass

    async def _answer(self, request: HttpRequest) -> Answer:
        raise NotImplementedError


class MetricsListener(ProbeListener):
    """A running node's health checks and metrics. A subclass supplies the readiness and the values."""

    def __init__(self, config: MetricsConfig, *, network: Network, identity: Renewable[TlsIdentity]) -> None:
        super().__init__(config, network=network, identity=identity)
        self._writes = trio.Lock()
        self._written: dict[Format, tuple[float, bytes]] = {}
        """The cached metrics in each format, with the time when they were rendered."""

    @override
    async def _answer(self, request: HttpRequest) -> Answer:
        if request.method not in (b"GET", b"HEAD"):
            return HTTPStatus.METHOD_NOT_ALLOWED, _line("Only GET and HEAD are supported."), PLAIN
        match request.target.partition(b"?")[0]:
            case b"/health":
                return HTTPStatus.OK, _line("alive"), PLAIN
            case b"/ready":
                reason = await self._not_ready()
                if reason:
                    return HTTPStatus.SERVICE_UNAVAILABLE, _line(f"not ready: {reason}"), PLAIN
                return HTTPStatus.OK, _line("ready"), PLAIN
            case b"/metrics":
                accepts = request.headers.get(b"accept", b"")
                form = Format.OPENMETRICS if b"application/openmetrics-text" in accepts else Format.TEXT
                return HTTPStatus.OK, await self._metrics(form), form
        return HTTPStatus.NOT_FOUND, _line("Not found. This port serves /health, /ready and /metrics."), PLAIN

    async def _metrics(self, form: Format) -> bytes:
        async with self._writes:
            at, text = self._written.get(form, (-inf, b""))
            if trio.current_time() - at > KEPT_S:
                collected, children = await self._collect()
                text = await trio.to_thread.run_sync(write, collected, form, children)
                self._written[form] = trio.current_time(), text
            return text

    async def _not_ready(self) -> str:
        """Returns the reason why the node isn't ready, or ""."""
        raise NotImplementedError

    async def _collect(self) -> tuple[Iterable[Family], ProcessUsage]:
        """Returns the current metrics, and the resource usage of the node's child processes."""
        raise NotImplementedError


async def _read(stream: ByteStream, parser: HttpParser) -> HttpRequest | None:
    """Reads one request. Returns None if the client disconnects first or `parser` rejects its input."""
    while parser.refusal is None and (content := await stream.receive_some(READ_BYTES)):
        requests = parser.feed(content)
        if requests:
            return requests[0]
    return None


def _line(text: str) -> bytes:
    return f"{text}\n".encode()


def _encode(status: HTTPStatus, body: bytes, content_type: str, *, to_head: bool = False) -> bytes:
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + (b"" if to_head else body)
