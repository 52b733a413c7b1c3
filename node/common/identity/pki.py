"""The region's two certificate authorities (CAs) and the certificates that they issue (security.md, 8 and 9).

The peer CA certifies nodes to each other. The client CA certifies the servers that clients connect to. A certificate
from one isn't accepted at the other's port. A node has a key pair and a certificate for each.

At the peer port a certificate alone isn't enough: its public key must be the one that is pinned in the node's member
row. So a removal takes effect immediately and needs no revocation list. TLS checks certificates by the machine's
clock, so a node whose clock is years off can't connect, and logs why.

All keys are EC P-256 with SHA-256 (FIPS 186-5; RFC 8446, 9.1 makes both mandatory in TLS 1.3). They are derived from
`Entropy`'s random bytes, and signatures are deterministic (RFC 6979). So a simulation gets the same certificates from
the same seed.
"""

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from hashlib import sha256

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_der_private_key,
    load_der_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from keycluster.cluster.environment import Entropy
from keycluster.cluster.types import SECOND, ClusterTime, NodeId, WallTime

CURVE = ec.SECP256R1()
SCALAR_SEED_BYTES = 40
"""FIPS 186-5, A.2.1: 64 bits more than the curve's order, so that the reduction's bias is below 2^-64."""

SERIAL_BYTES = 16  # RFC 5280, 4.1.2.2: positive, at most 20 octets. With 125 random bits, no two are equal.

AUTHORITY_VALIDITY = timedelta(days=20 * 365)
NODE_VALIDITY = timedelta(days=10 * 365)
"""The validity of node certificates. It is long, so that a node can return after years. That is safe because peers are
admitted by their pinned keys, and only until they are removed."""
BACKDATING = timedelta(hours=1)
"""A CA's validity starts this long before its creation, because nodes' clocks may differ by 60 s (security.md, 6).

The certificates that it issues are valid from the same moment as the CA, not from when they are issued. They are issued
at cluster time, which never goes back. After fast clocks have been corrected, cluster time may be hours ahead of every
clock against which certificates are checked.
"""


class AuthorityName(StrEnum):
    """The CAs' names in the replicated state."""

    PEER = "peer"
    CLIENT = "client"


class CertificateRefused(Exception):
    """A certificate or public key is malformed or invalid. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Authority:
    """A CA with its private key in plaintext. Keep it in memory only while issuing a certificate."""

    name: AuthorityName
    certificate: bytes = field(repr=False)  # DER.
    private_key: bytes = field(repr=False)  # PKCS #8, DER.


def new_private_key(entropy: Entropy) -> bytes:
    """Generates an EC P-256 private key, as PKCS #8 DER."""
    seed = int.from_bytes(entropy.random_bytes(SCALAR_SEED_BYTES), "big")
    private_key = ec.derive_private_key(seed % (CURVE.group_order - 1) + 1, CURVE)
    return private_key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


def public_key_of_private(private_key: bytes) -> bytes:
    """Returns a private key's public key, as SubjectPublicKeyInfo DER."""
    return _load_private(private_key).public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def public_key_of(certificate: bytes) -> bytes:
    """Returns a certificate's public key (SubjectPublicKeyInfo, DER), for pinning. Raises `CertificateRefused`."""
    return _load(certificate).public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def fingerprint(certificate: bytes) -> bytes:
    """SHA-256 of the certificate (DER)."""
    return sha256(certificate).digest()


def check_public_key(public_key: bytes) -> None:
    """Validates a public key that a joining node sent, before it is certified.

    Raises `CertificateRefused` unless it is an EC P-256 key in its canonical encoding.
    """
    try:
        loaded = load_der_public_key(public_key)
    except ValueError:
        raise CertificateRefused("the public key doesn't parse") from None
    if not isinstance(loaded, ec.EllipticCurvePublicKey) or loaded.curve.name != CURVE.name:
        raise CertificateRefused("the public key is not an EC P-256 key")
    if loaded.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo) != public_key:
        raise CertificateRefused("the public key is not in its canonical encoding")


def authority_name(name: AuthorityName, region: str) -> str:
    """The common name of a region's CA."""
    return f"keycluster {region} {name} CA"


def new_authority(
    name: AuthorityName, region: str, *, entropy: Entropy, now: WallTime, path_length: int | None = 0
) -> Authority:
    """Creates a self-signed CA for the region, with a new key."""
    private_key = new_private_key(entropy)
    subject = _name(authority_name(name, region))
    public_key = public_key_of_private(private_key)
    builder = _builder(
        entropy,
        issuer=subject,
        subject=subject,
        public_key=public_key,
        since=_moment(now) - BACKDATING,
        until=_moment(now) + AUTHORITY_VALIDITY,
    )
    return Authority(name, _sign(_as_authority(builder, path_length), private_key), private_key)


def renew_authority(
    old: Authority, *, new_key: bool, entropy: Entropy, now: WallTime, path_length: int | None = 0
) -> tuple[Authority, bytes]:
    """Renews a CA. Returns the CA with a later expiry, and a link certificate (empty unless `new_key` is set).

    In the link certificate the old key certifies the new one. The CA's name doesn't change, so the link is self-issued
    and doesn't count towards the old CA's path length (RFC 5280, 4.2.1.9).
    """
    before = _load(old.certificate)
    private_key = new_private_key(entropy) if new_key else old.private_key

    def signed_by(issuer_key: bytes) -> bytes:
        builder = _builder(
            entropy,
            issuer=before.subject,
            subject=before.subject,
            public_key=public_key_of_private(private_key),
            since=before.not_valid_before_utc,
            # Nodes compare expiry dates to tell which of two certificates is newer.
            until=max(_moment(now) + AUTHORITY_VALIDITY, before.not_valid_after_utc + timedelta(seconds=1)),
        )
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(_load_private(issuer_key).public_key())
        return _sign(_as_authority(builder, path_length).add_extension(issuer, critical=False), issuer_key)

    return Authority(old.name, signed_by(private_key), private_key), signed_by(old.private_key) if new_key else b""


def _as_authority(builder: x509.CertificateBuilder, path_length: int | None) -> x509.CertificateBuilder:
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
    return builder.add_extension(_key_usage(digital_signature=False, key_cert_sign=True), critical=True)


def issue_certificate(
    authority: Authority, *, node: NodeId, public_key: bytes, hosts: tuple[str, ...], entropy: Entropy, now: WallTime
) -> bytes:
    """Issues a node's certificate (DER) for that CA's ports. `hosts` are the node's host names and addresses.

    Raises `CertificateRefused` for a public key that isn't EC P-256.
    """
    check_public_key(public_key)
    issuer = _load(authority.certificate)
    usages = [ExtendedKeyUsageOID.SERVER_AUTH]
    if authority.name is AuthorityName.PEER:
        usages.append(ExtendedKeyUsageOID.CLIENT_AUTH)
    builder = _builder(
        entropy,
        issuer=issuer.subject,
        subject=_name(node),
        public_key=public_key,
        since=issuer.not_valid_before_utc,
        until=_moment(now) + NODE_VALIDITY,
    )
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(_load_private(authority.private_key).public_key())
    names = x509.SubjectAlternativeName([_general_name(host) for host in dict.fromkeys(hosts)])
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage(digital_signature=True, key_cert_sign=False), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    builder = builder.add_extension(issuer_key, critical=False)
    builder = builder.add_extension(names, critical=False)
    return _sign(builder, authority.private_key)


def check_issued(certificate: bytes, *, authority_certificate: bytes, now: WallTime | ClusterTime) -> None:
    """Raises `CertificateRefused` unless the given CA issued `certificate` for a server and it is valid at `now`.

    Only a joining node needs this: it learns the CA over the connection itself, so TLS can't check the certificate.
    """
    issued, authority = _load(certificate), _load(authority_certificate)
    if not is_issued_by(certificate, authority_certificate):
        raise CertificateRefused("the certificate was issued by another CA")
    instant = _moment(now)
    for checked in (issued, authority):
        if not checked.not_valid_before_utc <= instant <= checked.not_valid_after_utc:
            raise CertificateRefused("the certificate is not valid at this time: check the clock")
    try:
        may_serve = (
            ExtendedKeyUsageOID.SERVER_AUTH in issued.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        )
    except x509.ExtensionNotFound, ValueError:
        may_serve = False
    if not may_serve:
        raise CertificateRefused("the certificate is not a server certificate")


def is_issued_by(certificate: bytes, authority_certificate: bytes) -> bool:
    """Whether the given CA has signed the certificate. Ignores key usage and validity dates.

    Tenants can supply these certificates. Verifying with a DSA key or an RSA key with a large exponent would be slow,
    so the result for such a CA is always False.
    """
    try:
        authority = _load(authority_certificate)
        if authority.public_key_algorithm_oid == x509.PublicKeyAlgorithmOID.DSA:  # Loading it would warn.
            return False
        key = authority.public_key()
        if isinstance(key, rsa.RSAPublicKey) and key.public_numbers().e >> 33:
            return False
        _load(certificate).verify_directly_issued_by(authority)
    except InvalidSignature, ValueError, TypeError:
        return False
    return True


def names_exactly(certificate: bytes, hosts: Iterable[str]) -> bool:
    """Whether the certificate's subject alternative names are `hosts`, and no others."""
    return {_general_name(host) for host in hosts} == _alternative_names(certificate)


def hosts_of(certificate: bytes) -> tuple[str, ...]:
    """Returns the host names and addresses among the certificate's subject alternative names, sorted."""
    return tuple(sorted(str(name.value) for name in _alternative_names(certificate)))


def _alternative_names(certificate: bytes) -> set[x509.GeneralName]:
    return set(_load(certificate).extensions.get_extension_for_class(x509.SubjectAlternativeName).value)


def is_to_be_renewed(certificate: bytes, now: WallTime, validity: timedelta = NODE_VALIDITY) -> bool:
    """Whether the certificate has less than half of `validity` left."""
    return _load(certificate).not_valid_after_utc - _moment(now) < validity / 2


def expiry_of(certificate: bytes) -> float:
    """Returns the certificate's expiry time, in seconds since the Unix epoch."""
    return _load(certificate).not_valid_after_utc.timestamp()


def to_pem(certificate: bytes) -> str:
    """The certificate as PEM, for files that people and other programs read (`ca_file`)."""
    return _load(certificate).public_bytes(Encoding.PEM).decode()


def from_pem(text: str) -> bytes:
    """Converts a single PEM certificate to DER. Raises `CertificateRefused` unless there is exactly one."""
    try:
        (certificate,) = x509.load_pem_x509_certificates(text.encode())
    except ValueError:
        raise CertificateRefused("expected exactly one PEM certificate") from None
    return certificate.public_bytes(Encoding.DER)


def sign_with_node_key(private_key: bytes, content: bytes) -> bytes:
    """Signs `content`, which must begin with a label: the same key signs TLS handshakes."""
    return _load_private(private_key).sign(content, ec.ECDSA(SHA256(), deterministic_signing=True))


def is_signed_by_node_key(public_key: bytes, signature: bytes, content: bytes) -> bool:
    loaded = load_der_public_key(public_key)
    if not isinstance(loaded, ec.EllipticCurvePublicKey):
        return False
    try:
        loaded.verify(signature, content, ec.ECDSA(SHA256()))
    except InvalidSignature:
        return False
    return True


def _load(certificate: bytes) -> x509.Certificate:
    try:
        return x509.load_der_x509_certificate(certificate)
    except ValueError:
        raise CertificateRefused("the certificate doesn't parse") from None


def _load_private(private_key: bytes) -> ec.EllipticCurvePrivateKey:
    loaded = load_der_private_key(private_key, None)
    if not isinstance(loaded, ec.EllipticCurvePrivateKey):
        raise CertificateRefused("the private key is not an EC P-256 key")
    return loaded


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.partition("%")[0]))
    except ValueError:
        return x509.DNSName(host)


def _moment(time: WallTime | ClusterTime) -> datetime:
    return datetime.fromtimestamp(time // SECOND, UTC)


def _builder(
    entropy: Entropy, *, issuer: x509.Name, subject: x509.Name, public_key: bytes, since: datetime, until: datetime
) -> x509.CertificateBuilder:
    loaded = load_der_public_key(public_key)
    if not isinstance(loaded, ec.EllipticCurvePublicKey):
        raise CertificateRefused("the public key is not an EC P-256 key")
    serial = int.from_bytes(entropy.random_bytes(SERIAL_BYTES), "big") >> 2 | 1
    return (
        x509.CertificateBuilder()
        .issuer_name(issuer)
        .subject_name(subject)
        .public_key(loaded)
        .serial_number(serial)
        .not_valid_before(since)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(loaded), critical=False)
    )


def _sign(builder: x509.CertificateBuilder, private_key: bytes) -> bytes:
    signed = builder.sign(_load_private(private_key), SHA256(), ecdsa_deterministic=True)
    return signed.public_bytes(Encoding.DER)


def _key_usage(*, digital_signature: bool, key_cert_sign: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=digital_signature,
        key_cert_sign=key_cert_sign,
        crl_sign=key_cert_sign,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
