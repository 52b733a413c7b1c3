"""The settings of a port, and their validation."""

import ipaddress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec import UNSET, Struct, UnsetType

from keycluster.node.common.settings.addresses import AddressMalformed, split_address
from keycluster.node.common.settings.toml_file import ConfigError, toml_table

METRICS_CONNECTIONS_MAX = 16
CONNECTIONS_LIMIT = 100_000
"""The largest `connections_max` that the file may set. File descriptors run out before that."""


@dataclass(frozen=True, slots=True)
class ListenerConfig:
    """One port: the address on which it listens, and the address at which others reach it. Both are `host:port`."""

    listen: str
    advertised: str
    tls: bool
    connections_max: int
    is_dev: bool = False
    """Whether this is the AWS API of a `keycluster dev` node, which may be plain HTTP beyond loopback."""


@dataclass(frozen=True, slots=True)
class CertificatePaths:
    """The PEM files of a certificate that the operator provides."""

    certificate: Path
    private_key: Path


@dataclass(frozen=True, slots=True)
class MetricsConfig:
    """The listener for monitoring systems. It has no authentication."""

    listen: str
    tls: bool = False
    connections_max: int = METRICS_CONNECTIONS_MAX
    is_default: bool = False
    """True if the file has no `[metrics]` section. The node then runs without metrics if the port is in use."""


class ListenerTable(Struct, forbid_unknown_fields=True, kw_only=True):
    listen: str
    """`HOST:PORT` to listen on. `0.0.0.0` means all IPv4 addresses of the machine."""
    advertised: str | UnsetType = UNSET
    """`HOST:PORT` at which others reach this port. Required if `listen` is a wildcard address."""
    connections_max: int | UnsetType = UNSET
    """Maximum number of concurrent connections, up to 100000."""


def checked_listener(
    place: str, server: ListenerTable, *, tls: bool, connections_default: int, is_dev: bool = False
) -> ListenerConfig:
    connections = connections_default if isinstance(server.connections_max, UnsetType) else server.connections_max
    _check_port(place, server.listen, may_be_exposed=tls or is_dev, connections=connections)
    advertised = server.listen if isinstance(server.advertised, UnsetType) else server.advertised
    if ip_address_has(_host(f"{place}.advertised", advertised), "is_unspecified"):
        raise ConfigError(
            f"{place}.advertised: must be an address at which others can reach this node, not {advertised!r}"
        )
    return ListenerConfig(server.listen, advertised, tls=tls, connections_max=connections, is_dev=is_dev)


def checked_metrics(metrics: MetricsConfig) -> MetricsConfig | None:
    """Returns None if the port is disabled. Raises `ConfigError`."""
    if not metrics.listen:
        return None
    _check_port("metrics", metrics.listen, may_be_exposed=metrics.tls, connections=metrics.connections_max)
    return metrics


def _check_port(place: str, listen: str, *, may_be_exposed: bool, connections: int) -> None:
    host = _host(f"{place}.listen", listen)
    if not may_be_exposed and not (host == "localhost" or ip_address_has(host, "is_loopback")):
        raise ConfigError(f"{place}.listen: must be a loopback address unless TLS is on, not {listen!r}")
    if not 1 <= connections <= CONNECTIONS_LIMIT:
        raise ConfigError(f"{place}.connections_max: must be 1 to {CONNECTIONS_LIMIT}, not {connections}")


def _host(place: str, address: str) -> str:
    try:
        host, port = split_address(address)
    except AddressMalformed as error:
        raise ConfigError(f"{place}: {error}") from None
    if port == 0:
        raise ConfigError(f"{place}: {address!r} needs a fixed port other than 0, so that others can reach it")
    return host


def ip_address_has(host: str, attribute: str) -> bool:
    """Whether the host is an IP address for which an attribute of `ipaddress`, such as `is_loopback`, is true."""
    try:
        return bool(getattr(ipaddress.ip_address(host), attribute))
    except ValueError:  # The host is a name, not an IP address.
        return False


def listener_table(listener: ListenerConfig, **more: object) -> dict[str, Any]:
    return toml_table(
        listen=listener.listen, advertised=listener.advertised, connections_max=listener.connections_max, **more
    )


def metrics_table(metrics: MetricsConfig | None) -> dict[str, Any]:
    if metrics is None:
        return {"listen": ""}
    return {"listen": metrics.listen, "tls": metrics.tls, "connections_max": metrics.connections_max}
