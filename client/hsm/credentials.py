"""The credentials file of an application (docs/internals/formats.md, "Credentials of an HSM application").

The file is TOML. OpenSSL skips the text around PEM blocks, so `ssl` loads the certificate and its private key straight
from this file, and the key is never copied to a temporary file.
"""

import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
lazy import tomlkit

from keycluster.client.redaction import hides_locals
from keycluster.cluster.types import NodeId
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.host.toml_text import parse_toml

FORMAT: Final = 1
FILE_BYTES_MAX: Final = 65_536
_HEAD: Final = "# Credentials for a Keycluster HSM cluster. Keep this file secret: it contains a private key.\n"


class CredentialsError(Exception):
    """The credentials file can't be used. The message is one line, and contains nothing from the file."""


class MemberAddress(Struct, frozen=True):
    node: NodeId
    address: str
    identity_key: bytes
    """The member's public key (SubjectPublicKeyInfo, DER).

    It is pinned, because the tenant's CA also certifies clients.
    """


class _File(Struct, frozen=True):
    format: int
    cluster_id: str
    user: str
    ca: str
    members: tuple[MemberAddress, ...]


@dataclass(frozen=True, slots=True)
class HsmCredentials:
    cluster_id: str
    user: str
    """The crypto user that the certificate is for."""
    members: tuple[MemberAddress, ...]
    tls: ssl.SSLContext
    path: Path | None = None
    """The file that these were read from. A client reads it again if it has been replaced and a call would fail."""
    digest: bytes = b""
    """The SHA-256 digest of the credentials file's content."""


@hides_locals
def read_credentials(path: Path) -> HsmCredentials:
    """Reads a file that `keycluster hsm user credentials` wrote. Raises `CredentialsError`."""
    try:
        content = read_file(path, FILE_BYTES_MAX)
    except OSError as error:
        raise CredentialsError(f"{path} can't be read: {error.strerror}") from None
    try:
        found = msgspec.convert(parse_toml(read_text(content)), _File)
    except ValueError, msgspec.ValidationError:
        raise CredentialsError(
            f"{path} is not an HSM credentials file: `keycluster hsm user credentials` writes one"
        ) from None
    if found.format != FORMAT:
        raise CredentialsError(f"{path} has format {found.format}, which needs a newer release of keycluster")
    if not found.members:
        raise CredentialsError(f"{path} lists no members")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.minimum_version = ssl.TLSVersion.TLSv1_3
    tls.check_hostname = False  # A member is identified by its pinned key.
    try:
        tls.load_verify_locations(cadata=found.ca)
        tls.load_cert_chain(path, password=b"")
    except OSError, ValueError, TypeError:
        raise CredentialsError(f"{path} has a damaged certificate or private key") from None
    return HsmCredentials(found.cluster_id, found.user, found.members, tls, path.absolute(), sha256(content).digest())


def encode_credentials(
    *, cluster_id: str, user: str, certificate: str, private_key: str, ca: str, members: Sequence[MemberAddress]
) -> bytes:
    """Returns the content of a credentials file. `certificate`, `private_key` and `ca` are PEM."""
    # OpenSSL takes the first certificate in the file as the client's own, and needs each block to start a line.
    blocks = {
        name: tomlkit.string(f"\n{pem.strip()}\n", multiline=True, escape=False)
        for name, pem in (("certificate", certificate), ("private_key", private_key), ("ca", ca))
    }
    table = {"format": FORMAT, "cluster_id": cluster_id, "user": user, **blocks}
    return (_HEAD + tomlkit.dumps(table | {"members": msgspec.to_builtins(list(members))})).encode()
