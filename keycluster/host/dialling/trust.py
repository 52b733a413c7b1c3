"""TLS contexts for other people's servers, with the same rules on every Python version.

From Python 3.13 on, `ssl.create_default_context` refuses CAs that don't follow RFC 5280 strictly. Many private ones
don't, so a newer Python alone would cut a deployment off from its identity provider or its Kubernetes API.
"""

import ssl
from pathlib import Path


def trusting(*, file: Path | str | None = None, certificates: str | bytes | None = None) -> ssl.SSLContext:
    """Builds a client's context that trusts these CAs, or without any the operating system's. Raises `OSError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # An operator may trust just an intermediate CA.
    if file or certificates:
        context.load_verify_locations(file or None, cadata=certificates or None)
    else:
        context.load_default_certs()
    return context
