"""`keycluster test bench --peers`: compares one Keycluster node with one Vault node in throughput and in latency.

Both have TLS, authorisation, Raft storage and an audit log. They take turns in each round, so that noise affects both.
"""

import statistics
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keycluster.simulations.benchmarks.http_load import HttpLoad
from keycluster.simulations.benchmarks.peer_requests import KEY_PAIRS, KmsRequests, VaultRequests
from keycluster.simulations.benchmarks.reconnection import RECONNECTIONS, Reconnection, clients_process, p99_ms
from keycluster.simulations.benchmarks.servers import (
    CONNECTIONS,
    Round,
    Server,
    default_processes,
    keycluster_node,
)
from keycluster.simulations.benchmarks.vault import vault_cluster

WARM_UP_S: Final = 0.2

type _Peer = tuple[Server, KmsRequests | VaultRequests]


@dataclass(frozen=True, slots=True)
class PeerLoad:
    name: str
    operation: str
    connections: int = CONNECTIONS
    reconnects: bool = False


LONE_CALLS: Final = (
    *("Encrypt", "Decrypt", "ReEncrypt", "GenerateDataKey", "GenerateMac", "DescribeKey"),
    *(f"{operation} {pair}" for operation in ("Sign", "Verify") for pair in KEY_PAIRS),
    *("CreateKey", "AssumeRole", "PutRolePolicy"),
)
"""Terraform, test suites and scripts make one call at a time."""
LOADS: Final = (
    PeerLoad("Encrypt 1 KiB, 16 connections", "Encrypt"),
    PeerLoad("GenerateDataKey, 16 connections", "GenerateDataKey"),
    PeerLoad("Sign P-256, 16 connections", "Sign P-256"),
    PeerLoad("Encrypt, a new TLS connection each time", "Encrypt", reconnects=True),
    PeerLoad("CreateKey, 16 connections", "CreateKey"),
    *(PeerLoad(f"{operation}, 1 connection", operation, connections=1) for operation in LONE_CALLS),
)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The results of one load, as medians over all rounds."""

    load: str
    keycluster: Round
    vault: Round
    ratio: float
    """Keycluster's rate divided by Vault's in the same round."""
    processor_ratio: float
    """Vault's CPU time per request divided by Keycluster's in the same round."""


@dataclass(frozen=True, slots=True)
class LatencyComparison:
    """The p99 of Encrypt on a kept connection beside one load, as medians over all rounds."""

    load: str
    keycluster_p99_ms: float
    vault_p99_ms: float
    ratio: float
    """Keycluster's p99 divided by Vault's in the same round."""


def compare_with_vault(
    program: str, *, seconds: float, rounds: int, tell: Callable[[str], None]
) -> tuple[list[Comparison], list[LatencyComparison]]:
    """Runs each load on both servers in turn. Raises `ServerFailed`."""
    with (
        tempfile.TemporaryDirectory(prefix="keycluster-bench-") as folder,
        keycluster_node("Keycluster", Path(folder, "region"), processes=default_processes(), tls=True) as ours,
        vault_cluster(program, Path(folder, "vault"), nodes=1) as [vault],
    ):
        servers = ((ours, KmsRequests(ours)), (vault, VaultRequests(vault)))
        rates, latencies = [], []
        for load in LOADS:
            tell(load.name)
            rates.append(_compare_rates(servers, load, seconds, rounds))
        for reconnection in RECONNECTIONS:
            tell(f"latency {reconnection.name}")
            latencies.append(_compare_latencies(servers, reconnection, seconds, rounds))
        return rates, latencies


def _compare_rates(servers: Sequence[_Peer], load: PeerLoad, seconds: float, rounds: int) -> Comparison:
    for server, requests in servers:
        _measure(server, requests, load, WARM_UP_S)
    pairs = [[_measure(server, requests, load, seconds) for server, requests in servers] for _ in range(rounds)]
    medians = (Round.median(taken) for taken in zip(*pairs, strict=True))
    ratio = statistics.median(first.per_s / second.per_s for first, second in pairs)
    processor_ratio = statistics.median(second.processor_us / first.processor_us for first, second in pairs)
    return Comparison(load.name, next(medians), next(medians), ratio, processor_ratio)


def _compare_latencies(servers: Sequence[_Peer], load: Reconnection, seconds: float, rounds: int) -> LatencyComparison:
    with clients_process() as clients:
        pairs = [
            [p99_ms(server, next(requests.of("Encrypt")), load, seconds, clients) for server, requests in servers]
            for _ in range(rounds)
        ]
    ours, vault = map(statistics.median, zip(*pairs, strict=True))
    return LatencyComparison(load.name, ours, vault, statistics.median(first / second for first, second in pairs))


def _measure(server: Server, requests: KmsRequests | VaultRequests, load: PeerLoad, seconds: float) -> Round:
    http = HttpLoad(server.address, requests.of(load.operation).__next__, load.connections, server.tls, load.reconnects)
    return server.measure(http, seconds)
