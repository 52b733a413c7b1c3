"""The console's configuration."""

from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from keycluster.client.endpoints import NodeAddress, split_address
from keycluster.cluster.types import NodeId
from keycluster.host.dialling.proxy import Proxy
from keycluster.host.files import read_file
from keycluster.host.json_text import parse_json


@dataclass(frozen=True, slots=True)
class RegionAddress:
    """A region's entry in the endpoints file, without the file's credentials."""

    name: str
    nodes: tuple[NodeAddress, ...]
    ca_file: str
    aws_urls: tuple[str, ...] = ()
    """The public address and the nodes' AWS endpoints. An OpenID Connect login assumes its role there."""
    ca_certificates: str = ""
    """The CAs of the public address, in PEM, if it has its own."""


@dataclass(frozen=True, slots=True)
class OidcSettings:
    issuer: str
    client_id: str
    roles: tuple[str, ...]
    """The ARNs of the roles that the login page offers."""
    client_secret: str | None = field(default=None, repr=False)
    scopes: tuple[str, ...] = ("openid", "email", "profile")
    ca_file: Path | None = None
    proxy: Proxy | None = None
    operator_scopes: tuple[str, ...] = ()
    """The operators' scopes that the login page offers."""


@dataclass(frozen=True, slots=True)
class Settings:
    regions: tuple[RegionAddress, ...]
    url: str
    """The origin at which browsers reach the console, without a trailing slash."""
    other_hosts: tuple[str, ...] = ()
    """Further values of the Host header to accept, such as `localhost:8400`."""
    oidc: OidcSettings | None = None
    idle_s: float = 30 * 60
    session_s: float = 12 * 3600

    @property
    def is_https(self) -> bool:
        return self.url.startswith("https:")

    @property
    def hosts(self) -> tuple[str, ...]:
        return (urlsplit(self.url).netloc, *self.other_hosts)

    def cookie_name(self, purpose: str) -> str:
        """Includes the port, because browsers share cookies between the ports of a host."""
        return f"{'__Host-' if self.is_https else ''}keycluster-{purpose}-{urlsplit(self.url).port or 0}"


class _Node(msgspec.Struct):
    id: NodeId
    az: str
    native: str
    aws: str = ""


class _PublicAddress(msgspec.Struct, frozen=True):
    url: str = ""
    ca_certificates: str = ""


class _Region(msgspec.Struct):
    nodes: list[_Node]
    public: _PublicAddress = _PublicAddress()


class _EndpointsFile(msgspec.Struct):
    regions: dict[str, _Region]
    ca_file: str


def read_regions(path: Path) -> tuple[RegionAddress, ...]:
    """Reads the addresses in an endpoints file, which needn't contain credentials. Raises OSError and ValueError."""
    content = parse_json(read_file(path), _EndpointsFile)
    if not content.regions or not all(region.nodes for region in content.regions.values()):
        raise ValueError("the file must list a region, and each region a node")
    beside = path.parent / content.ca_file
    return tuple(
        RegionAddress(
            name,
            tuple(NodeAddress(node.id, node.az, *split_address(node.native)) for node in region.nodes),
            str(beside) if beside.is_file() else content.ca_file,
            # The public address goes first: nodes refuse direct connections from a machine that is also their proxy.
            tuple(filter(None, (region.public.url, *(node.aws for node in region.nodes)))),
            region.public.ca_certificates,
        )
        for name, region in content.regions.items()
    )
