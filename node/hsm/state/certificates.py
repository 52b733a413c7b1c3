"""Issues KMIP client certificates, and checks them against the revocations in the cluster's signed records."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_private_key,
    load_der_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from keycluster.cluster.environment import Entropy
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, RevocationFact
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.common.identity.pki import SERIAL_BYTES, CertificateRefused
from keycluster.node.hsm.tenant import KMIP_CLIENT, Tenant, certified_name

VALIDITY_S: Final = 3_650 * 86_400
"""The validity period of a client certificate.

It must not change: a certificate's issue time is computed as its expiry minus this, since its notBefore is the CA's.
"""
RSA_BITS_MIN, RSA_BITS_MAX = 2_048, 8_192
CURVES: Final = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)
RECORD_PREFIX: Final = b"certificate/"
"""Prefix of the serial number in the name of the `OBJECT` record that holds a DER certificate."""
SERIAL_PREFIX: Final = b"serial/"
"""Prefix of the serial number in the name of the record that revokes one certificate."""
LIMITED: Final = "+limited"
"""Appended to the common name of a certificate that permits only the operations in its subject's OU attributes."""
EXTRACTABLE: Final = "+extractable"
"""Appended to the name of a KMIP client whose new key pairs are extractable, before `LIMITED`."""

Lookup = Callable[[FactKind, bytes], Fact | None]


@dataclass(frozen=True, slots=True)
class ClientCertificate:
    name: str
    serial: str
    """The certificate's serial number, in lower-case hexadecimal without leading zeros."""
    expires_s: int
    der: bytes
    operations: tuple[str, ...] | None = None
    """The names of the permitted operations, or None for all."""
    extractable_pairs: bool = False
    """Whether Create Key Pair may give this client a private key that `Get` returns."""

    @classmethod
    def read(cls, der: bytes) -> ClientCertificate:
        """Parses a DER certificate. Raises `ValueError`."""
        loaded = x509.load_der_x509_certificate(der)
        name, expires_s = certified_name(der), int(loaded.not_valid_after_utc.timestamp())
        units = loaded.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
        operations = tuple(str(unit.value) for unit in units) if name.endswith(LIMITED) else None
        name = name.removesuffix(LIMITED)
        if extractable_pairs := name.startswith(KMIP_CLIENT) and name.endswith(EXTRACTABLE):
            name = name.removesuffix(EXTRACTABLE)
        return cls(name, f"{loaded.serial_number:x}", expires_s, der, operations, extractable_pairs)

    @property
    def issued_s(self) -> int:
        return self.expires_s - VALIDITY_S

    @property
    def record_name(self) -> bytes:
        return RECORD_PREFIX + self.serial.encode()


def recorded_certificate(record: Fact) -> ClientCertificate | None:
    """Returns the KMIP client certificate in a replicated record, or None if the record holds something else."""
    if record.kind is not FactKind.OBJECT or not record.name.startswith(RECORD_PREFIX):
        return None
    try:
        return ClientCertificate.read(record.content)
    except ValueError:
        return None


def revocation_of(name: str, lookup: Lookup) -> RevocationFact:
    """Returns the record that revokes all certificates issued to the client `name` up to a certain time.

    If the client has no such record, returns a placeholder with all fields 0, which revokes nothing.
    """
    record = lookup(FactKind.REVOCATION, name.encode())
    return RevocationFact(0) if record is None else content_of(record, RevocationFact)


def is_revoked(certificate: ClientCertificate, lookup: Lookup) -> bool:
    if lookup(FactKind.REVOCATION, SERIAL_PREFIX + certificate.serial.encode()) is not None:
        return True
    return certificate.issued_s <= revocation_of(certificate.name, lookup).until_s


def requested_key(request: bytes) -> bytes:
    """Returns the public key (SubjectPublicKeyInfo, DER) of a PKCS #10 request in DER or PEM.

    The request's subject and extensions are ignored, because the officer chooses the KMIP client's name. Raises
    `CertificateRefused`.
    """
    load = x509.load_pem_x509_csr if b"-----BEGIN" in request else x509.load_der_x509_csr
    try:
        loaded = load(request)
        key, is_signed = loaded.public_key(), loaded.is_signature_valid
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise CertificateRefused("this is not a certificate signing request (PKCS #10, as PEM or DER)") from None
    if not is_signed:
        raise CertificateRefused("the request's signature is invalid, or uses an algorithm weaker than SHA-256")
    is_rsa = isinstance(key, rsa.RSAPublicKey) and RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX
    if not is_rsa and not (isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, CURVES)):
        raise CertificateRefused(
            f"the request's key must be RSA of {RSA_BITS_MIN} to {RSA_BITS_MAX} bits, or EC P-256, P-384 or P-521"
        )
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def name_suffix(operations: Sequence[str] | None, *, extractable_pairs: bool) -> str:
    """Returns the suffix that encodes a KMIP client's permissions in its certificate's common name.

    `+extractable` means that the client may download the private keys of its new key pairs. `+limited` means that it
    may use only certain operations. The suffix may have both, or be empty.
    """
    return (EXTRACTABLE if extractable_pairs else "") + ("" if operations is None else LIMITED)


def issue(
    tenant: Tenant,
    name: str,
    public_key: bytes,
    *,
    issued_s: int,
    entropy: Entropy,
    operations: Sequence[str] | None = None,
    extractable_pairs: bool = False,
) -> ClientCertificate:
    """Issues a certificate for TLS client authentication only. `public_key`: RSA or EC, SubjectPublicKeyInfo, DER."""
    ca, ca_key = x509.load_der_x509_certificate(tenant.ca), load_der_private_key(tenant.authority.private_key, None)
    key = load_der_public_key(public_key)
    assert isinstance(key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey)
    assert isinstance(ca_key, ec.EllipticCurvePrivateKey)
    usage = x509.KeyUsage(
        digital_signature=True, content_commitment=False, key_encipherment=False, data_encipherment=False,
        key_agreement=False, key_cert_sign=False, crl_sign=False, encipher_only=False, decipher_only=False,
    )  # fmt: skip
    subject = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, operation) for operation in operations or ()]
    common_name = name + name_suffix(operations, extractable_pairs=extractable_pairs)
    subject.append(x509.NameAttribute(NameOID.COMMON_NAME, common_name))
    signed = (
        x509.CertificateBuilder()
        .issuer_name(ca.subject)
        .subject_name(x509.Name(subject))
        .public_key(key)
        .serial_number(int.from_bytes(entropy.random_bytes(SERIAL_BYTES), "big") >> 2 | 1)
        .not_valid_before(ca.not_valid_before_utc)
        .not_valid_after(datetime.fromtimestamp(issued_s + VALIDITY_S, UTC))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, SHA256(), ecdsa_deterministic=True)
    )
    return ClientCertificate.read(signed.public_bytes(Encoding.DER))
