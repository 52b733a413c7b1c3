"""TLS contexts for other people's servers, with the same rules on every Python version.

`ssl.create_default_context` refuses CAs that don't follow RFC 5280 strictly. Many private ones don't, so it would
cut a deployment off from its identity provider or its Kubernetes API.
"""

import ssl
from pathlib import Path

from keycluster.host.files import read_file
from keycluster.host.text import read_text


def trusting(*, file: Path | str | None = None, certificates: str | bytes | None = None) -> ssl.SSLContext:
    """Builds a client's context that trusts these CAs, or without any the operating system's. Raises `OSError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # An operator may trust just an intermediate CA.
    if file:
        load_authorities(context, file)
    if certificates:
        context.load_verify_locations(cadata=certificates)
    if not file and not certificates:
        context.load_default_certs()
    return context


def system_bundle() -> str | None:
    """Returns the file with the operating system's CAs, for a library that takes neither a context nor a directory."""
    files = ssl.get_default_verify_paths().cafile, "/etc/ssl/certs/ca-certificates.crt", "/etc/ssl/ca-bundle.pem"
    return next((file for file in files if file and Path(file).is_file()), None)


def load_authorities(context: ssl.SSLContext, file: Path | str) -> None:
    """Trusts the CAs in a PEM file. Raises `ssl.SSLError` if it has none, and other OSErrors."""
    pem = read_text(read_file(file), lenient=True).encode("ascii", "ignore").decode()
    context.load_verify_locations(cadata=pem or "\n")  # An empty string would raise ValueError.
