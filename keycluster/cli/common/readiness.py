"""Asks a node whether it is ready, or sealed."""

from typing import Final
from urllib.parse import urlsplit
lazy import socket
lazy import ssl
lazy from contextlib import closing
lazy from http.client import HTTPConnection, HTTPException, HTTPSConnection

from keycluster.cli.common.output import CommandFailed
lazy from keycluster.cluster.wire.nodes import SEALED_RESPONSE
lazy from keycluster.node.common.settings.addresses import join_address, split_address
lazy from keycluster.node.common.settings.listeners import MetricsConfig

TIMEOUT_S: Final = 3.0
SEALED_S_MAX: Final = 1.0
REASON_BYTES_MAX: Final = 200
_LOOPBACK_FOR: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104  # Only compared, never bound.


def monitoring_url(metrics: MetricsConfig) -> str:
    """Returns the URL of a node's monitoring port on its own machine."""
    host, port = split_address(metrics.listen)
    return f"{'https' if metrics.tls else 'http'}://{join_address(_LOOPBACK_FOR.get(host, host), port)}"


def check_ready(url: str) -> None:
    """Raises CommandFailed, with the reason, unless the node at this monitoring port is ready. Blocking."""
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise CommandFailed(f"{url!r} is not a URL such as https://HOST:7900")
        if parts.scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection: HTTPConnection = HTTPSConnection(parts.netloc, timeout=TIMEOUT_S, context=context)
        else:
            connection = HTTPConnection(parts.netloc, timeout=TIMEOUT_S)
        with closing(connection):
            connection.request("GET", "/ready")
            response = connection.getresponse()
            text = response.read(REASON_BYTES_MAX).decode(errors="replace")
    except (OSError, HTTPException, ValueError) as error:
        raise CommandFailed(f"no response from {url}: {getattr(error, 'strerror', None) or error}") from None
    if response.status != 200:
        raise CommandFailed(f"{parts.netloc}: {text or response.status}")


def is_sealed(host: str, port: int) -> bool:
    """Whether the node at this native port says that it waits for a seal. That isn't authenticated. Blocking."""
    try:
        with socket.create_connection((_LOOPBACK_FOR.get(host, host), port), SEALED_S_MAX) as connection:
            connection.sendall(b"GET /ready HTTP/1.0\r\n\r\n")
            return connection.recv(len(SEALED_RESPONSE)) == SEALED_RESPONSE
    except OSError, ValueError:
        return False
