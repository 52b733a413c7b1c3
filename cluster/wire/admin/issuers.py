"""Operators' requests and responses for the issuers of identity tokens."""

from typing import Annotated

from keycluster.cluster.wire.admin.fields import IssuerText
from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds


class RegisterIssuerRequest(Shape, frozen=True, kw_only=True):
    """Registers an issuer of identity tokens, or replaces the audiences and keys of one that is registered."""

    url: IssuerText
    """The issuer's URL, exactly as in its tokens' `iss` claim."""
    audiences: Annotated[tuple[Annotated[str, Length(1, 255)], ...], Length(1, 100)] | None = None
    """The accepted audiences, in a token's `aud` or `azp`. Default: the registered ones, or `sts.amazonaws.com`."""
    keys: Annotated[bytes, Length(1, 131_072)] | None = None
    """The issuer's public keys: a JSON Web Key Set, or PEM. If absent, the region fetches them by OIDC discovery."""
    replace: bool | None = None
    """Whether to replace all keys of a registered issuer. Otherwise that fails with ConflictException."""
    discovery_url: Annotated[str, Length(9, 512), Pattern(r"^https://[!-~]+$")] | None = None
    """The URL of the discovery document. Default: the issuer's URL and `/.well-known/openid-configuration`."""
    allowed_hosts: Annotated[tuple[Annotated[str, Length(1, 260)], ...], Length(0, 10)] | None = None
    """Each HOST or HOST:PORT that the document's `jwks_uri` may name, besides the document's own."""
    ca_certificates: Annotated[bytes, Length(1, 131_072)] | None = None
    """The CAs of the issuer's TLS certificates, in PEM. Default: those of the node's operating system."""
    bearer_token: str | None = None
    """A token to send with both requests. A Kubernetes API server needs one unless its discovery is public."""


class IssuerDiscovery(Shape, frozen=True, kw_only=True):
    document_url: str
    allowed_hosts: tuple[str, ...]
    ca_fingerprints: tuple[str, ...]
    """The SHA-256 of each trusted CA certificate, in hex. Empty if the operating system's CAs are trusted."""
    has_bearer_token: bool
    fetched: UnixSeconds | None = None
    """The time of the last successful fetch. Only ListIssuers reports it."""
    error: str | None = None
    """The reason why the latest fetch failed, if it did."""


class Issuer(Shape, frozen=True, kw_only=True):
    url: str
    audiences: tuple[str, ...]
    key_ids: tuple[str, ...]
    """The ids of the issuer's keys, with an empty string for each key that has none."""
    registered: UnixSeconds
    key_fingerprints: tuple[str, ...] = ()
    """The SHA-256 of each key's SubjectPublicKeyInfo, in hex and in the order of `key_ids`."""
    discovery: IssuerDiscovery | None = None
    """Absent if the keys are static."""


class RegisterIssuerResponse(Issuer, frozen=True, kw_only=True):
    """The issuer as it is now registered."""

    skipped_keys: tuple[str, ...] = ()
    """The reasons why some of the issuer's keys are unusable, and were not registered."""


class DeregisterIssuerRequest(Shape, frozen=True, kw_only=True):
    url: IssuerText


class DeregisterIssuerResponse(Shape, frozen=True, kw_only=True):
    """The issuer is deregistered: its tokens can no longer assume roles."""

    removed_bindings: tuple[str, ...] | None = None
    """The names of its bindings, if it had any."""


class ListIssuersRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: IssuerText | None = None
    """The previous response's `next_marker`."""


class ListIssuersResponse(Shape, frozen=True, kw_only=True):
    issuers: tuple[Issuer, ...]
    next_marker: str | None = None
    """Absent on the last page."""
