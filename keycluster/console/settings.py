"""The console's configuration."""

from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from keycluster.client.endpoints import NodeAddress


@dataclass(frozen=True, slots=True)
class RegionAddress:
    """A region's entry in the endpoints file, without the file's credentials."""

    name: str
    nodes: tuple[NodeAddress, ...]
    ca_file: str
    aws_urls: tuple[str, ...] = ()
    """The nodes' AWS endpoints. Only they accept a call without an access key, which an OpenID Connect login is."""


@dataclass(frozen=True, slots=True)
class OidcSettings:
    issuer: str
    client_id: str
    roles: tuple[str, ...]
    """The ARNs of the roles that the login page offers."""
    client_secret: str | None = field(default=None, repr=False)
    scopes: tuple[str, ...] = ("openid", "email", "profile")
    ca_file: Path | None = None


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
