"""Turns the names in a certificate into the values that policies and audit records show.

Source: IAM Roles Anywhere User Guide, "The IAM Roles Anywhere trust model".
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import NameOID

from keycluster.cluster.schema.iam.credentials import LoginCertificate
from keycluster.cluster.schema.iam.identities import Tags
from keycluster.cluster.schema.roles_anywhere.records import ENTRY_BYTES

SHOWN_CHARACTERS_MAX: Final = 255
_COMMON_NAME_CHARACTERS_MAX: Final = 61
ATTRIBUTES: Final = {
    NameOID.COMMON_NAME: "CN",
    NameOID.COUNTRY_NAME: "C",
    NameOID.DOMAIN_COMPONENT: "DC",
    NameOID.LOCALITY_NAME: "L",
    NameOID.ORGANIZATION_NAME: "O",
    NameOID.ORGANIZATIONAL_UNIT_NAME: "OU",
    NameOID.STATE_OR_PROVINCE_NAME: "ST",
    NameOID.STREET_ADDRESS: "STREET",
    NameOID.USER_ID: "UID",
    NameOID.SERIAL_NUMBER: "SERIALNUMBER",
    NameOID.EMAIL_ADDRESS: "EMAILADDRESS",
}


def extension[E: x509.ExtensionType](
    holder: x509.Certificate | x509.CertificateRevocationList, kind: type[E]
) -> E | None:
    return next((one.value for one in holder.extensions if isinstance(one.value, kind)), None)


def shown(name: x509.Name | str) -> str:
    """Returns one short line. Anybody can put any text into a certificate."""
    text = name if isinstance(name, str) else name.rfc4514_string()
    return "".join(sign if sign.isprintable() else "?" for sign in text[:SHOWN_CHARACTERS_MAX])


def comparable(name: x509.Name | x509.RelativeDistinguishedName) -> str:
    """RFC 5280, 7.1: names match whatever their string types, case and spacing."""
    return " ".join(name.rfc4514_string().casefold().split())


def crl_entry(issuer: str, serial: int) -> bytes:
    """`issuer` is from `comparable`. The result is stored, so it changes only with a version."""
    return sha256(f"{serial:x} {issuer}".encode()).digest()[:ENTRY_BYTES]


def chain_entries(chain: Iterable[x509.Certificate]) -> tuple[bytes, ...]:
    return tuple(crl_entry(comparable(one.issuer), one.serial_number) for one in chain)


def principal_tags(certificate: x509.Certificate) -> Tags:
    """Nothing is shortened, because a condition could then match another name. `apply` refuses a long value."""
    tags = [*name_tags("x509Subject", certificate.subject), *name_tags("x509Issuer", certificate.issuer)]
    if (alternative := extension(certificate, x509.SubjectAlternativeName)) is None:
        return tuple(tags)
    tags += [("x509SAN/DNS", one) for one in alternative.get_values_for_type(x509.DNSName)[:1]]
    tags += [("x509SAN/URI", one) for one in alternative.get_values_for_type(x509.UniformResourceIdentifier)[:1]]
    for name in alternative.get_values_for_type(x509.DirectoryName)[:1]:
        tags += name_tags("x509SAN/Name", name)
    return tuple(tags)


def name_tags(prefix: str, name: x509.Name) -> Iterator[tuple[str, str]]:
    values: dict[str, list[str]] = {}
    for attribute in name:
        if isinstance(attribute.value, str):
            values.setdefault(ATTRIBUTES.get(attribute.oid, attribute.oid.dotted_string), []).append(attribute.value)
    return ((f"{prefix}/{label}", ":".join(repeated)) for label, repeated in values.items())


def login_certificate(certificate: x509.Certificate, anchor_arn: str, tags: Tags) -> LoginCertificate:
    """A SPIFFE certificate may have no subject, or the same for all workloads, so its URI names it first."""
    named = dict(tags)
    digits = f"{abs(certificate.serial_number):x}"
    serial = digits.zfill(len(digits) + len(digits) % 2)[-SHOWN_CHARACTERS_MAX:]
    common_name = named.get("x509Subject/CN", "")
    name = named.get("x509SAN/URI") or certificate.subject.rfc4514_string() or named.get("x509SAN/DNS", "")
    is_usable = 0 < len(common_name) <= _COMMON_NAME_CHARACTERS_MAX and common_name.isprintable()
    source_identity = f"CN={common_name}" if is_usable else f"ID={serial}"
    return LoginCertificate(anchor_arn, certificate.fingerprint(SHA256()).hex(), serial, shown(name), source_identity)
