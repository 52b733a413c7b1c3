"""Checks `keycluster dev --listen HOST`, and derives the addresses of the nodes' APIs from it."""

import ipaddress
import socket
from dataclasses import dataclass
from typing import Final

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.dev.settings import HOST

ALL_ADDRESSES: Final = "0.0.0.0"  # noqa: S104
PLAIN_HTTP_WARNING: Final = (
    "warning: the AWS API is served on {host} without TLS, so others on the network can read plaintexts and data keys. "
    "Use this for tests only."
)


@dataclass(frozen=True, slots=True)
class ApiHosts:
    """The hosts of both APIs. Peers, metrics and HSM nodes always use loopback."""

    listen: str
    advertised: str
    """The host in the endpoints file and in the nodes' certificates."""

    @property
    def is_exposed(self) -> bool:
        return not ipaddress.ip_address(self.listen).is_loopback

    def addresses(self, port: int) -> tuple[str, str]:
        """Returns the listening and the advertised address."""
        return f"{self.listen}:{port}", f"{self.advertised}:{port}"


LOOPBACK: Final = ApiHosts(HOST, HOST)


def api_hosts(given: str | None) -> ApiHosts:
    """Raises CommandFailed unless `given` is None, or an IPv4 address or a name of this machine. Blocking."""
    if given is None:
        return LOOPBACK
    if not given or ":" in given:
        raise CommandFailed(
            f"--listen takes an IPv4 address or a host name without a port, not {given[:100]!r}",
            hint="choose ports with --port-base",
        )
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.bind((given, 0))
            address = probe.getsockname()[0]
    except OSError, TypeError:  # TypeError: the name can't be encoded.
        raise CommandFailed(f"--listen: {given[:100]!r} is not an address of this machine") from None
    return ApiHosts(address, HOST if address == ALL_ADDRESSES else given)
