"""A company CA with an intermediate, which writes certificates as a renewal tool would."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster.node.common.settings.listeners import CertificatePaths


def _issue(name, key, issuer, issuer_key, *, days=(-1, 30), is_ca=False) -> x509.Certificate:
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now + timedelta(days[0]),
        not_valid_after=now + timedelta(days[1]),
    )
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    return builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), False).sign(issuer_key, SHA256())


class CompanyCa:
    def __init__(self, directory: Path) -> None:
        self.paths = CertificatePaths(directory / "fullchain.pem", directory / "privkey.pem")
        self.root_file = directory / "company.pem"
        root_key, self._key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
        self.root_file.write_bytes(_issue("root", root_key, "root", root_key, is_ca=True).public_bytes(Encoding.PEM))
        self._intermediate = _issue("issuing", self._key, "root", root_key, is_ca=True)

    def renew(self, *, days: tuple[int, int] = (-1, 30), key=None) -> bytes:
        """Writes a certificate for localhost and its new key. Returns the certificate as DER."""
        key = key or ec.generate_private_key(ec.SECP256R1())
        issued = _issue("localhost", key, "issuing", self._key, days=days)
        self.paths.certificate.write_bytes(b"".join(c.public_bytes(Encoding.PEM) for c in (issued, self._intermediate)))
        self.paths.private_key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return issued.public_bytes(Encoding.DER)
