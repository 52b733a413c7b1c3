"""Measures the latency on a kept connection while many other clients open a TLS connection for every request."""

import multiprocessing
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from keycluster.simulations.benchmarks.http_load import P384, X25519, HttpLoad, client_tls, latencies_for, send_for
from keycluster.simulations.benchmarks.servers import Server

CLIENTS: Final = 200
LEAD_S: Final = 0.2
"""The clients start this long before the measurement."""


@dataclass(frozen=True, slots=True)
class Reconnection:
    name: str
    group: str | None
    """The only key exchange group that the reconnecting clients offer, or None if there are no such clients."""


RECONNECTIONS: Final = (
    Reconnection("alone", None),
    Reconnection(f"while {CLIENTS} clients reconnect for every request", X25519),
    Reconnection(f"while {CLIENTS} clients do so with P-384 only", P384),
)


@contextmanager
def clients_process() -> Iterator[ProcessPoolExecutor]:
    """Starts a process for the reconnecting clients, so that their own handshakes don't count as latency."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        pool.submit(_reconnect, "", b"", None, 0.0).result()  # Waits for its imports.
        yield pool


def p99_ms(server: Server, request: bytes, load: Reconnection, seconds: float, clients: ProcessPoolExecutor) -> float:
    """Returns the 99th percentile of one connection's latency in one round. Raises `ServerFailed`."""
    others: list[Future[None]] = []

    def start_others() -> None:
        others.append(clients.submit(_reconnect, server.address, request, load.group, seconds + LEAD_S))

    with server.named_in_errors():
        kept = HttpLoad(server.address, lambda: request, tls=server.tls)
        taken = latencies_for(kept, seconds, start_others, lead_s=LEAD_S)
        others[0].result()
    return sorted(taken)[len(taken) * 99 // 100] * 1_000


def _reconnect(address: str, request: bytes, group: str | None, seconds: float) -> None:
    if group is not None:
        send_for(HttpLoad(address, lambda: request, CLIENTS, client_tls(group), reconnects=True), seconds)
