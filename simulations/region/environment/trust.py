"""The certificate checks of a simulated TLS handshake. The certificates are real X.509 ones, issued by
node/common/identity/pki.py.

Results are cached per certificate and CA, since checking a chain costs 0.2 ms. Validity periods aren't checked: they
last ten years, and the effect of wrong wall clocks on TLS isn't simulated.
"""

import ipaddress
from functools import lru_cache

from cryptography import x509

from keycluster.cluster.environment import TlsIdentity
from keycluster.cluster.invariant import require
from keycluster.cluster.types import SECOND, WallTime
from keycluster.node.common.identity.pki import (
    CertificateRefused,
    check_issued,
    is_issued_by,
    public_key_of,
    public_key_of_private,
)


@lru_cache(maxsize=1024)
def public_key_shown(certificate: bytes) -> bytes:
    """The certificate's public key, as both sides of a handshake get it."""
    return public_key_of(certificate)


@lru_cache(maxsize=1024)
def why_refused(shown: TlsIdentity, trusted: tuple[bytes, ...]) -> str | None:
    """Returns the reason for rejecting a certificate, or None if it is a server certificate that chains to a trusted
    CA."""
    certificate, issuers = shown.certificate, list(trusted)
    for link in reversed(shown.chain):
        if any(is_issued_by(link, issuer) for issuer in issuers):
            issuers.append(link)
    authority = next((issuer for issuer in issuers if is_issued_by(certificate, issuer)), trusted[0])
    begins = x509.load_der_x509_certificate(certificate).not_valid_before_utc
    try:
        check_issued(certificate, authority_certificate=authority, now=WallTime(int(begins.timestamp()) * SECOND))
    except CertificateRefused as refusal:
        return str(refusal)
    return None


@lru_cache(maxsize=1024)
def names_host(certificate: bytes, host: str) -> bool:
    """Whether the certificate is valid for `host` (RFC 6125). Wildcards aren't supported, since the product issues
    none."""
    try:
        names = x509.load_der_x509_certificate(certificate).extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        )
    except x509.ExtensionNotFound:
        return False
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host.lower() in [name.lower() for name in names.value.get_values_for_type(x509.DNSName)]
    return address in names.value.get_values_for_type(x509.IPAddress)


@lru_cache(maxsize=1024)
def require_own_key(identity: TlsIdentity) -> None:
    """Checks that an identity's private key matches its certificate. A mismatch is the caller's bug; `ssl` wouldn't
    load it."""
    require(
        public_key_of_private(identity.private_key) == public_key_of(identity.certificate),
        "a TLS identity's private key isn't its certificate's",
    )
