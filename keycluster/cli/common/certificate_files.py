"""Reads the certificates of CAs from a file in PEM or DER."""

from collections.abc import Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.text_files import read_bytes
from keycluster.client.certificate_files import certificates_in
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.reports.certificate_resources import valid_name


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Returns only the certificates, so that a private key in the file stays here. Raises CommandFailed."""
    try:
        return list(dict.fromkeys(certificates_in(read_bytes(path, "certificates"))))
    except ValueError as error:
        raise CommandFailed(f"{path}: {error}") from None


def pem_of(certificates: Iterable[x509.Certificate]) -> str:
    return "".join(one.public_bytes(Encoding.PEM).decode() for one in certificates)


def anchor_source(certificates: Iterable[x509.Certificate]) -> wire.AnchorSource:
    data = wire.SourceData(x509_certificate_data=pem_of(certificates))
    return wire.AnchorSource(source_type=wire.BUNDLE, source_data=data)


def name_after(authority: x509.Name) -> str:
    """Returns the default name of a CA's trust anchor or CRL."""
    common = authority.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return valid_name(str(common[-1].value) if common else authority.rfc4514_string())
