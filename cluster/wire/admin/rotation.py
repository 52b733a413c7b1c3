"""Operators' requests and responses for rotating the domain key and the CAs."""

from keycluster.cluster.wire.shape import Shape, UnixSeconds


class RotateDomainKeyRequest(Shape, frozen=True, kw_only=True):
    """Requests a new domain key generation ahead of schedule."""


class RotateDomainKeyResponse(Shape, frozen=True, kw_only=True):
    """The rotation continues in the background. DescribeRotation shows its progress."""


class RenewAuthoritiesRequest(Shape, frozen=True, kw_only=True):
    new_keys: bool | None = None
    """Whether to replace the CAs' keys too, and not only their certificates."""


class RenewAuthoritiesResponse(Shape, frozen=True, kw_only=True):
    """The renewal continues in the background. DescribeRotation shows its progress."""


class DescribeRotationRequest(Shape, frozen=True, kw_only=True):
    """Requests the status of the region's domain keys and CAs."""


class DomainKey(Shape, frozen=True, kw_only=True):
    generation: int
    created: UnixSeconds
    state: str
    """`active` or `retiring`."""


class Authority(Shape, frozen=True, kw_only=True):
    name: str
    """`peer` or `client`."""
    fingerprint: str
    """The SHA-256 of the CA's certificate, in hexadecimal."""
    expires: UnixSeconds
    nodes_behind: tuple[str, ...]
    """The members whose certificate was issued under a CA key that has since been replaced."""
    replacements_left: int | None = None
    """The replacements of its key after which all earlier CA files still work."""


class DescribeRotationResponse(Shape, frozen=True, kw_only=True):
    domain_keys: tuple[DomainKey, ...]
    """The domain key generations, ascending. The last is the active one."""
    domain_key_due: bool
    waits_for: tuple[str, ...]
    """The voters that have to run once before a new domain key can be generated."""
    resealed_percent: int
    """The approximate percentage of secrets that are sealed under the active domain key. 100 only once all are."""
    authorities: tuple[Authority, ...]
    authorities_due: bool
