"""The operator's certificates for a new region's public address."""

from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.text_files import read_text_file

PEM_CHARS_MAX: Final = 32_768
"""The limit of the operation SetPublicAddress."""


def read_ca_file(path: Path) -> str:
    """Returns only the file's certificates, because every client can read the result. Raises CommandFailed."""
    text = read_text_file(path, "CA certificates")
    try:
        certificates = [] if "PRIVATE KEY" in text else x509.load_pem_x509_certificates(text.encode())
    except ValueError, x509.InvalidVersion:
        certificates = []
    pem = "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in certificates)
    if not 0 < len(pem) <= PEM_CHARS_MAX:
        wanted = f"only the CA's certificates, in at most {PEM_CHARS_MAX} characters of PEM"
        raise CommandFailed(f"--ca-file: {path} must have {wanted}", status=2)
    return pem


def is_valid_for(chain: bytes, host: str) -> bool:
    """Whether the first certificate of a PEM chain names the host, as TLS clients require."""
    try:
        extensions = x509.load_pem_x509_certificates(chain)[0].extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return False
    try:
        return ip_address(host) in names.get_values_for_type(x509.IPAddress)
    except ValueError:
        accepted = (host, f"*.{host.partition('.')[2]}")
        return any(name.lower() in accepted for name in names.get_values_for_type(x509.DNSName))
