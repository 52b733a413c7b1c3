"""Reads a machine's certificate, intermediates and private key, and signs a CreateSession request. It all blocks."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key, load_pem_private_key

from keycluster.client.errors import CredentialsUnavailable
from keycluster.client.redaction import SecretBytes, hides_locals
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.host.files import read_file
from keycluster.host.text import read_text

FILE_BYTES_MAX: Final = 1_048_576
_UNREADABLE: Final = (ValueError, UnsupportedAlgorithm, x509.InvalidVersion)

_Key = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey


class FilesIncomplete(CredentialsUnavailable):
    """A file is missing or malformed, or doesn't fit the others. A renewal that is under way may be the cause."""


def as_pem(content: bytes) -> bytes | None:
    """Returns PEM in ASCII with line feeds, however it was saved. Returns None for other content, such as DER."""
    text = read_text(content, lenient=True)
    return text.encode("ascii", "replace") if "-----BEGIN " in text else None


def certificates_in(content: bytes) -> list[x509.Certificate]:
    """Reads PEM or DER, and skips other PEM blocks, such as a private key. Raises ValueError if there are none."""
    pem = as_pem(content)
    try:
        return [x509.load_der_x509_certificate(content)] if pem is None else x509.load_pem_x509_certificates(pem)
    except _UNREADABLE:
        pass  # The cause may quote a part of a private key.
    raise ValueError("the file has no readable certificate in PEM or DER")


@hides_locals
def prove(
    request: wire.CreateSessionRequest,
    signed_at: int,
    *,
    certificate_file: Path,
    key_file: Path,
    intermediates_file: Path | None,
) -> wire.CertificateProof:
    """Raises CredentialsUnavailable."""
    own, key = _certificates(certificate_file), _private_key(key_file)
    others = [] if intermediates_file is None else _certificates(intermediates_file)
    certificate = next((one for one in own if _belongs_to(one, key)), None)
    if certificate is None:
        raise FilesIncomplete(f"no certificate in {certificate_file} belongs to the private key in {key_file}")
    der, *intermediates = (one.public_bytes(Encoding.DER) for one in _chain(certificate, [*own, *others]))
    message = wire.signed_message(request, der, signed_at)
    if isinstance(key, rsa.RSAPrivateKey):
        signature = key.sign(message, padding.PKCS1v15(), SHA256())
    else:
        signature = key.sign(message, ec.ECDSA(SHA256()))
    return wire.CertificateProof(
        certificate=der, intermediates=tuple(intermediates), signed_at=signed_at, signature=signature
    )


def _read(file: Path) -> bytes:
    try:
        return SecretBytes(read_file(file, FILE_BYTES_MAX))
    except OSError as error:
        kind = FilesIncomplete if isinstance(error, FileNotFoundError) else CredentialsUnavailable
        failure = kind(f"{file} can't be read: {error.strerror}")
    raise failure  # Outside the handler, whose exception's frames may hold the content.


def _certificates(file: Path) -> list[x509.Certificate]:
    try:
        return certificates_in(_read(file))
    except ValueError as error:
        failure = FilesIncomplete(f"{file}: {error}")
    raise failure


def _private_key(file: Path) -> _Key:
    pem = as_pem(content := _read(file))
    failure = CredentialsUnavailable(f"the private key in {file} must be RSA, P-256, P-384 or P-521")
    try:
        key = load_der_private_key(content, None) if pem is None else load_pem_private_key(pem, None)
        if isinstance(key, rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey):
            return key
    except TypeError:
        failure = CredentialsUnavailable(f"the private key in {file} is encrypted: decrypt it with `openssl pkey`")
    except ValueError:
        failure = FilesIncomplete(f"{file}: the file has no readable private key in PEM or DER")
    except UnsupportedAlgorithm:
        pass
    raise failure


def _belongs_to(certificate: x509.Certificate, key: _Key) -> bool:
    try:
        return certificate.public_key() == key.public_key()
    except _UNREADABLE:
        return False


def _chain(certificate: x509.Certificate, known: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Returns the certificate and its intermediates. Roots and unrelated CAs would count against the region's limit."""
    chain = [certificate]
    while len(chain) <= wire.INTERMEDIATES_MAX:
        issuers = [one for one in known if _has_issued(one, chain[-1]) and one not in chain]
        if not (issuers := [one for one in issuers if not _has_issued(one, one)]):
            break
        chain.append(max(issuers, key=lambda one: one.not_valid_after_utc))  # A bundle may keep a CA's old certificate.
    return chain


def _has_issued(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (*_UNREADABLE, TypeError, InvalidSignature):
        return False
    return True
