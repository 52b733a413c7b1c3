"""Reads a certificate revocation list, and verifies that a CA of the trust anchor has signed it (rule M5)."""

from hashlib import sha256
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from keycluster.cluster.schema.roles_anywhere.records import CRL_ENTRIES_MAX, Revocations
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import ValidationException
from keycluster.cluster.wire.rolesanywhere import INTERMEDIATES_MAX
from keycluster.node.kms.serving.certificates.chains import (
    Untrusted,
    authorities_in,
    cluster_time,
    key_of,
    reading,
    verify_chain,
)
from keycluster.node.kms.serving.certificates.names import comparable, crl_entry, extension, shown

_CRL_HEAD: Final = b"-----BEGIN X509 CRL-----"
_CERTIFICATE_HEAD: Final = b"-----BEGIN CERTIFICATE-----"


def read_crl(file: bytes, anchor_pem: str, now: ClusterTime) -> Revocations:
    """Raises ValidationException. A CRL stays in force after its `nextUpdate`, so that time isn't checked."""
    if b"PRIVATE KEY" in file:
        raise ValidationException("The CRL data contains a private key")
    if file.count(_CRL_HEAD) > 1:  # Only the first would be enforced.
        raise ValidationException("The CRL data has several CRLs: import each by itself")
    with reading("The CRL data, which must be PEM or DER,"):
        is_pem = _CRL_HEAD in file
        crl = x509.load_pem_x509_crl(file) if is_pem else x509.load_der_x509_crl(file)
        intermediates = x509.load_pem_x509_certificates(file) if is_pem and _CERTIFICATE_HEAD in file else []
        if len(crl) > CRL_ENTRIES_MAX or len(intermediates) > INTERMEDIATES_MAX:
            raise ValidationException(
                f"A CRL has at most {CRL_ENTRIES_MAX:,} entries, and at most {INTERMEDIATES_MAX} certificates"
            )
        signer = _signer(crl, intermediates, anchor_pem, now)
        point = extension(crl, x509.IssuingDistributionPoint)
        # A delta CRL would replace the earlier entries, and an indirect one lists other issuers' serial numbers.
        if extension(crl, x509.DeltaCRLIndicator) is not None or (point is not None and point.indirect_crl):
            raise ValidationException("Delta CRLs and indirect CRLs are not supported: import the CA's complete CRL")
        issuer = comparable(crl.issuer)
        entries = sorted({crl_entry(issuer, revoked.serial_number) for revoked in crl})
        scope = sha256(key_of(signer).encode() + (b"" if point is None else point.public_bytes())).hexdigest()[:32]
        return Revocations(shown(crl.issuer), cluster_time(crl.last_update_utc), b"".join(entries), scope)


def _signer(
    crl: x509.CertificateRevocationList, intermediates: list[x509.Certificate], anchor_pem: str, now: ClusterTime
) -> x509.Certificate:
    if authority := next((one for one in authorities_in(anchor_pem) if _has_signed(one, crl)), None):
        return authority
    signer = next((one for one in intermediates if _has_signed(one, crl)), None)
    if signer is None:
        raise ValidationException(
            f"No CA of the trust anchor has signed this CRL from {shown(crl.issuer)}. If an intermediate has, send "
            "PEM that has the CRL and the intermediates' certificates"
        )
    try:
        verify_chain(signer, intermediates, anchor_pem, now)
    except Untrusted as why:
        raise ValidationException(f"The trust anchor doesn't accept the CRL's signer: {why}") from None
    return signer


def _has_signed(authority: x509.Certificate, crl: x509.CertificateRevocationList) -> bool:
    key, usage = authority.public_key(), extension(authority, x509.KeyUsage)
    constraints = extension(authority, x509.BasicConstraints)
    return (
        comparable(authority.subject) == comparable(crl.issuer)
        and constraints is not None
        and constraints.ca
        and (usage is None or usage.crl_sign)
        and isinstance(key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey)
        and crl.is_signature_valid(key)
    )
