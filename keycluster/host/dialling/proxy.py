"""The HTTP proxy through which nodes and the console reach identity providers. TLS stays end to end.

It has its own variable: a node may have `HTTPS_PROXY` for its bucket or seal, and issuers that the proxy can't reach.
"""

import ipaddress
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote_to_bytes

VARIABLE: Final = "KEYCLUSTER_HTTPS_PROXY"
_URL: Final = re.compile(
    r"http://(?:(?P<login>[^/:\s]*:[^/\s]*)@)?(?P<host>[\w.-]{1,253}|\[[0-9a-fA-F:.]{2,45}\])(?::(?P<port>\d{1,5}))?/?",
    re.ASCII,
)


class ProxyMalformed(ValueError):
    """The variable is invalid. The message doesn't quote it, because it may contain a password."""


@dataclass(frozen=True, slots=True)
class Proxy:
    address: str
    headers: dict[str, str] = field(repr=False)
    """The headers of a CONNECT request that authenticate it."""
    exceptions: tuple[str, ...]
    """The entries of `NO_PROXY`."""

    def serves(self, host: str, port: int) -> bool:
        """Whether connections to this server go through the proxy."""
        return not is_exempt(self.exceptions, host, port)


def configured_proxy(variables: Mapping[str, str]) -> Proxy | None:
    """Returns the proxy that these environment variables name, if any. Raises `ProxyMalformed`."""
    if not (url := variables.get(VARIABLE, "").strip()):
        return None
    found = _URL.fullmatch(url)
    if found is None or not 0 < (port := int(found["port"] or 80)) < 65_536:
        raise ProxyMalformed(f"{VARIABLE} must have the form http://[USER:PASSWORD@]HOST[:PORT]")
    login = b64encode(unquote_to_bytes((found["login"] or "").encode(errors="surrogateescape"))).decode()
    exceptions = variables.get("no_proxy") or variables.get("NO_PROXY", "")
    return Proxy(
        f"{found['host']}:{port}",
        {"Proxy-Authorization": f"Basic {login}"} if login else {},
        tuple(exceptions.lower().replace(",", " ").split()),
    )


def is_exempt(exceptions: Iterable[str], host: str, port: int) -> bool:
    """Whether one of these lower-case entries of `NO_PROXY` covers the server."""
    return any(_matches(entry, host.lower().removesuffix("."), port) for entry in exceptions)


def _matches(entry: str, host: str, port: int) -> bool:
    """An entry is `*`, a domain with its subdomains, an IP address or a network, with an optional port."""
    name = entry.removesuffix(f":{port}").strip("[]")
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False)
    except ValueError:
        return name == "*" or f".{host}".endswith(f".{name.strip('*.')}")
