"""Reads a trust anchor's CAs, and verifies certificates and their chains (rules M1 and M2).

The profile is RFC 5280's and not the Web's, because private CAs omit much of what browsers demand.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import lru_cache
from hashlib import sha256
from typing import Final, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import Criticality, ExtensionPolicy, PolicyBuilder, Store, VerificationError

from keycluster.cluster.schema.roles_anywhere.records import AUTHORITIES_MAX, AuthorityRecord, Bundle
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError, ValidationException
from keycluster.cluster.wire.rolesanywhere import INTERMEDIATES_MAX
from keycluster.node.kms.serving.certificates.names import comparable, extension, shown

RSA_BITS: Final = range(2_048, 8_193)
RSA_EXPONENT_MAX: Final = 2**32
"""With a longer exponent or modulus, a stranger could make one verification as slow as a signature."""
CURVES: Final = ("secp256r1", "secp384r1", "secp521r1")
_KEYS_TEXT: Final = "must be RSA of 2,048 to 8,192 bits, P-256, P-384 or P-521"
NAME_CHECKS_MAX: Final = 10_000
"""The verifier compares each name with each constraint. Two certificates of 4 KiB could keep it busy for 0.1 s."""
_UNREADABLE: Final = (
    ValueError, TypeError, KeyError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)  # fmt: skip
_FOR_CLIENTS: Final = {ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}


class Untrusted(Exception):
    """No valid chain leads to the trust anchor. Only the anchor's account may see the message."""


@contextmanager
def reading(what: str, error: type[KmsError] = ValidationException) -> Iterator[None]:
    """`cryptography` parses names, keys and extensions only when they are used."""
    try:
        yield
    except _UNREADABLE:
        raise error(f"{what} can't be read") from None


def cluster_time(moment: datetime) -> ClusterTime:
    """Limits the time to those that a row can hold. Certificates without an end have the year 9999."""
    return ClusterTime(min(max(int(moment.timestamp()), 0) * SECOND, 2**63 - 1))


def key_of(certificate: x509.Certificate) -> str:
    public = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return sha256(public).hexdigest()[:32]


def read_bundle(pem: str, now: ClusterTime) -> Bundle:
    """Raises ValidationException unless the text has CA certificates, of which one hasn't expired."""
    if "PRIVATE KEY" in pem:  # It would be stored, shown and recorded.
        raise ValidationException("The certificate data contains a private key: send only the CA's certificate")
    with reading("The certificate data, which must be PEM,"):
        certificates = x509.load_pem_x509_certificates(pem.encode())
        if len(certificates) > AUTHORITIES_MAX:
            raise ValidationException(f"A trust anchor has at most {AUTHORITIES_MAX} certificates")
        for one in certificates:
            constraints, usage = extension(one, x509.BasicConstraints), extension(one, x509.KeyUsage)
            if constraints is None or not constraints.ca or (usage is not None and not usage.key_cert_sign):
                raise ValidationException(f"The certificate of {shown(one.subject)} isn't that of a CA")
            if not _has_usable_key(one):
                raise ValidationException(f"The CA {shown(one.subject)} can't be used: its key {_KEYS_TEXT}")
        authorities = tuple(
            AuthorityRecord(key_of(one), shown(one.subject), cluster_time(one.not_valid_after_utc))
            for one in certificates
        )
    if all(one.expires < now for one in authorities):
        raise ValidationException("The CA's certificate has expired")
    return Bundle(pem, authorities)


@lru_cache(maxsize=256)
def authorities_in(pem: str) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(pem.encode())


def check_holder(certificate: x509.Certificate, signed: bytes, signature: bytes, now: ClusterTime) -> None:
    """Raises AccessDeniedException unless the certificate is fit for a login, and its key has signed the request.

    The messages depend on nothing but the request, so anybody may see them.
    """
    check_fit(certificate, now)
    key = certificate.public_key()
    try:
        if isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, signed, padding.PKCS1v15(), SHA256())
        else:
            cast(ec.EllipticCurvePublicKey, key).verify(signature, signed, ec.ECDSA(SHA256()))
    except InvalidSignature:
        raise AccessDeniedException("The request isn't signed by the certificate's key") from None


def check_fit(certificate: x509.Certificate, now: ClusterTime) -> None:
    if not _has_usable_key(certificate):
        raise AccessDeniedException(f"The certificate's key {_KEYS_TEXT}")
    if certificate.version is x509.Version.v1:  # OpenSSL 3.0 writes it unless it is given an extension.
        raise AccessDeniedException(
            "The certificate has X.509 version 1: issue it with an extension, such as extendedKeyUsage=clientAuth"
        )
    if problem := _unfit(certificate, now):
        raise AccessDeniedException(f"The certificate {problem}")


def _has_usable_key(certificate: x509.Certificate) -> bool:
    if isinstance(key := certificate.public_key(), rsa.RSAPublicKey):
        return key.key_size in RSA_BITS and key.public_numbers().e < RSA_EXPONENT_MAX
    return isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in CURVES


def _unfit(certificate: x509.Certificate, now: ClusterTime) -> str:
    constraints, usage = extension(certificate, x509.BasicConstraints), extension(certificate, x509.KeyUsage)
    purposes = extension(certificate, x509.ExtendedKeyUsage)
    if now < cluster_time(certificate.not_valid_before_utc):
        return f"isn't valid before {certificate.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ}"
    if now > cluster_time(certificate.not_valid_after_utc):
        return f"has expired at {certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}"
    if constraints is not None and constraints.ca:
        return "is that of a CA, which can't log in"
    if usage is not None and not usage.digital_signature:
        return "lacks the key usage digitalSignature"
    if purposes is not None and _FOR_CLIENTS.isdisjoint(purposes):
        return "lacks the extended key usage clientAuth"
    return ""


def _may_sign_certificates(_policy: object, _certificate: object, usage: x509.KeyUsage | None) -> None:
    if usage is not None and not usage.key_cert_sign:
        raise ValueError("a CA lacks the key usage keyCertSign")


def _may_issue_to_clients(_policy: object, _certificate: object, purposes: x509.ExtendedKeyUsage | None) -> None:
    if purposes is not None and _FOR_CLIENTS.isdisjoint(purposes):
        raise ValueError("a CA lacks the extended key usage clientAuth")


_OF_CAS: Final = (
    ExtensionPolicy.permit_all()
    .require_present(x509.BasicConstraints, Criticality.AGNOSTIC, None)
    .may_be_present(x509.KeyUsage, Criticality.AGNOSTIC, _may_sign_certificates)
    .may_be_present(x509.ExtendedKeyUsage, Criticality.AGNOSTIC, _may_issue_to_clients)
)


def verify_chain(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], pem: str, now: ClusterTime
) -> list[x509.Certificate]:
    """Returns the chain from the certificate to one of the CAs in `pem`. Raises `Untrusted`."""
    # Rule M6: with several candidates for each issuer, the search would check every order of them.
    by_subject = {comparable(one.subject): one for one in reversed(intermediates) if _has_usable_key(one)}
    candidates, authorities = list(by_subject.values()), authorities_in(pem)
    _limit_name_checks((certificate, *candidates), (*candidates, *authorities))
    verifier = (
        PolicyBuilder()
        .store(Store(authorities))
        .time(datetime.fromtimestamp(now // SECOND, UTC))
        .max_chain_depth(INTERMEDIATES_MAX)
        .extension_policies(ca_policy=_OF_CAS, ee_policy=ExtensionPolicy.permit_all())
        .build_client_verifier()
    )
    try:
        chain = verifier.verify(certificate, candidates).chain
    except VerificationError as error:
        if comparable(certificate.issuer) not in {comparable(one.subject) for one in (*intermediates, *authorities)}:
            raise Untrusted(
                f"its issuer {shown(certificate.issuer)} is neither in the trust anchor nor among the intermediates"
            ) from None
        if unusable := next((one for one in intermediates if not _has_usable_key(one)), None):
            raise Untrusted(f"the key of the intermediate {shown(unusable.subject)} {_KEYS_TEXT}") from None
        raise Untrusted(shown(str(error).partition(" (encountered")[0])) from None
    _check_subjects(chain)
    return chain


def _limit_name_checks(presented: Sequence[x509.Certificate], issuers: Sequence[x509.Certificate]) -> None:
    found = filter(None, (extension(one, x509.NameConstraints) for one in issuers))
    constraints = sum(len(one.permitted_subtrees or ()) + len(one.excluded_subtrees or ()) for one in found)
    names = constraints and sum(len(extension(one, x509.SubjectAlternativeName) or ()) for one in presented)
    if names * constraints > NAME_CHECKS_MAX:
        raise Untrusted(f"{names:,} alternative names are too many for {constraints:,} name constraints")


def _check_subjects(chain: Sequence[x509.Certificate]) -> None:
    """`cryptography` refuses a critical constraint on subjects, and ignores any other. Trust policies test subjects."""
    for place, authority in enumerate(chain[1:], start=1):
        constraints = extension(authority, x509.NameConstraints)
        if constraints is None:
            continue
        permitted, excluded = (
            [one.value for one in subtrees or () if isinstance(one, x509.DirectoryName)]
            for subtrees in (constraints.permitted_subtrees, constraints.excluded_subtrees)
        )
        for subject in (one.subject for one in chain[:place] if one.subject.rdns):
            if (permitted and not _is_below(subject, permitted)) or _is_below(subject, excluded):
                raise Untrusted(f"{shown(subject)} breaks a name constraint of {shown(authority.subject)}")


def _is_below(name: x509.Name, subtrees: Sequence[x509.Name]) -> bool:
    parts = [comparable(part) for part in name.rdns]
    return any(parts[: len(top.rdns)] == [comparable(part) for part in top.rdns] for top in subtrees)
