"""Checks the addresses at which a node listens and is reached."""

import ipaddress
from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Final

import trio

from keycluster.host.dialling.trio_resolver import use_resolver
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.settings.listeners import ListenerConfig, MetricsConfig
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.startup.files import is_running
from keycluster.node.kms.startup.findings import Finding, NextStart, skipped, warning

_EVERYWHERE: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104  # Only compared, never bound.


def check_addresses(start: NextStart) -> Iterator[Finding]:
    listeners = start.config.listeners | _metrics_listener(start.config.metrics)
    runs = start.running is not None or is_running(start.config.data, RealDisk())
    clashing: set[str] = set()
    if runs and start.running is None:
        yield skipped("listen: whether the addresses are free, because the node is running")
    for names, error in _listen_conflicts(listeners):
        clashing |= names
        yield Finding(error)
    for (one, first), (other, second) in combinations(listeners.items(), 2):
        if first.advertised == second.advertised and not {one, other} <= clashing:
            yield Finding(f"{one}.advertised and {other}.advertised are the same address: {second.advertised}")
    for name, listener in listeners.items():
        if not runs and name not in clashing:
            problem = trio.run(_listening_problem, listener.listen)
            if problem:
                yield Finding(f"{name}.listen: {problem}")
        if _is_loopback(listener.advertised) and not _is_loopback(listener.listen):
            yield warning(f"{name}.advertised: other machines can't reach {listener.advertised}")


def _is_loopback(address: str) -> bool:
    host, _ = split_address(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:  # A host name.
        return host == "localhost"


async def _listening_problem(address: str) -> str | None:
    """Tries to listen at the address. Returns the reason for a failure, or None."""
    host, port = split_address(address)
    use_resolver()  # It limits the wait, as it does for a node.
    try:
        for listener in await trio.open_tcp_listeners(port, host=host):
            await listener.aclose()
    except OSError as error:
        return f"can't listen at {address}: {error.strerror or error}"
    return None


def _metrics_listener(metrics: MetricsConfig | None) -> dict[str, ListenerConfig]:
    """Omits the default port, because a node starts even if it is in use."""
    if metrics is None or metrics.is_default:
        return {}
    return {"metrics": ListenerConfig(metrics.listen, metrics.listen, metrics.tls, metrics.connections_max)}


def _listen_conflicts(listeners: Mapping[str, ListenerConfig]) -> Iterator[tuple[set[str], str]]:
    """Yields the names of each two listeners that can't both be bound, and an error message."""
    for (one, first), (other, second) in combinations(listeners.items(), 2):
        (host, port), (other_host, other_port) = split_address(first.listen), split_address(second.listen)
        if port == other_port and (host == other_host or not {host, other_host}.isdisjoint(_EVERYWHERE)):
            yield {one, other}, f"{one}.listen and {other}.listen are the same address: {second.listen}"
