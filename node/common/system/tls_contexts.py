"""Builds the TLS contexts of a node's ports and outgoing connections. They follow security.md, 8 and 9:

- The version is always 1.3, except for the AWS API, KMIP and OIDC issuers, whose other ends may support only 1.2.
- There are no session tickets, because a resumed session would accept a certificate that has expired since.
- The peer port requires a client certificate from the peer CA. No other CA is ever loaded.
"""

import os
import ssl
from contextlib import suppress
from functools import lru_cache
from typing import Final

import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_der_private_key,
)

from keycluster.cluster.environment import Renewable, TlsIdentity, Trusted, each_of, present
from keycluster.host.dialling.trust import trusting
from keycluster.node.common.system.client_hello import CHEAP, cheap_group, groups_in, system_groups
from keycluster.node.common.system.descriptors import transient_path

CERTIFICATE_SESSIONS_MAX: Final = 32
"""The most TLS 1.2 sessions with client certificates that a context caches before it is replaced.

OpenSSL would cache 20,480 of 11 kB each, and Python can neither limit nor empty that cache. The number is small because
an open connection keeps its replaced context alive."""


class ServerContexts:
    """One port's TLS contexts. They are rebuilt when the port's identity or its clients' CAs change."""

    def __init__(
        self,
        identity: Renewable[TlsIdentity],
        client_ca: Renewable[Trusted] | None = None,
        *,
        oldest: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3,
    ) -> None:
        self._identity = identity
        self._client_ca = client_ca
        self._oldest = oldest
        self._made_for = self._wanted()
        self._contexts: dict[int | None, ssl.SSLContext] = {None: self._make(None)}  # By the only group they allow.
        self._authenticates_quickly = self._is_quick()

    def for_hello(self, received: bytes) -> tuple[ssl.SSLContext, int]:
        """Returns the context for a client whose first bytes are `received`, and how many of the handshake's first
        steps are certain to be short. Raises `trio.BrokenResourceError`."""
        if (wanted := self._wanted()) != self._made_for:
            self._made_for, self._contexts = wanted, {}
            self._authenticates_quickly = self._is_quick()
        groups = groups_in(received)
        group = cheap_group(groups, system_groups())
        if group not in self._contexts or self._is_full(self._contexts[group]):
            try:
                self._contexts[group] = self._make(group)
            except OSError as error:  # Out of file descriptors. The next connection tries again.
                raise trio.BrokenResourceError(f"the certificate can't be loaded: {error}") from error
        if groups is None or group is None or not self._authenticates_quickly:
            return self._contexts[group], 0
        return self._contexts[group], 1 if group in groups.shared else 2  # A HelloRetryRequest is one more.

    def certificate(self) -> bytes:
        """Returns the port's current certificate."""
        return present(self._identity).certificate

    def _wanted(self) -> tuple[TlsIdentity, Trusted | None]:
        return present(self._identity), None if self._client_ca is None else each_of(self._client_ca)

    def _is_full(self, context: ssl.SSLContext) -> bool:
        return self._client_ca is not None and context.session_stats()["number"] >= CERTIFICATE_SESSIONS_MAX

    def _is_quick(self) -> bool:
        """Whether the server's signature is cheap, and there are no client certificates to verify."""
        identity, client_ca = self._made_for
        key = x509.load_der_x509_certificate(identity.certificate).public_key()
        return client_ca is None and isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1)

    def _make(self, group: int | None) -> ssl.SSLContext:
        identity, client_ca = self._made_for
        context = server_context(identity, oldest=self._oldest)
        if client_ca is not None:
            _require_certificate(context, client_ca)
        if group is not None:
            context.set_groups(CHEAP[group])
        return context


@lru_cache(maxsize=64)
def https_context(ca_certificates: tuple[bytes, ...]) -> ssl.SSLContext:
    """Builds a client's TLS context for other people's servers. Loading the operating system's CAs is slow."""
    return trusting(certificates=b"".join(ca_certificates))


def client_context(ca: Trusted | None) -> ssl.SSLContext:
    """Builds a client's TLS context that trusts only `ca` (DER). With None, the server's certificate is unchecked."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if ca is None:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(cadata=b"".join(each_of(ca)))
    return context


def server_context(identity: TlsIdentity, *, oldest: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = oldest
    context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")  # Affects only TLS 1.2, not the cipher suites of 1.3.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0
    load_identity(context, identity)
    return context


def check_identity(identity: TlsIdentity) -> None:
    """Runs a TLS handshake in memory. Raises `ssl.SSLError` if a server can't use the identity."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context(identity).wrap_bio(to_server, to_client, server_side=True)
    client = client_context(None).wrap_bio(to_client, to_server)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def _require_certificate(context: ssl.SSLContext, ca: Trusted) -> None:
    """Requires clients to present a certificate from `ca` (DER), and from no other CA."""
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_verify_locations(cadata=b"".join(each_of(ca)))


def load_identity(context: ssl.SSLContext, identity: TlsIdentity) -> None:
    """Loads certificates and private key into the context.

    Python's `ssl` reads them only from files. So it gets a transient file, in which the key is encrypted under a
    one-time password.
    """
    password = os.urandom(32).hex().encode()
    # Validating a large RSA key would stall the event loop. `check_identity` has tried the operator's keys.
    private_key = load_der_private_key(identity.private_key, None, unsafe_skip_rsa_key_validation=True)
    certificates = [x509.load_der_x509_certificate(der) for der in (identity.certificate, *identity.chain)]
    pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)
    pem += private_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    with transient_path("tls-identity", pem) as path:
        context.load_cert_chain(path, password=password)
