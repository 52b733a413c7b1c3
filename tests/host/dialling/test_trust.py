"""A server with a private CA is trusted in the same way on every Python version."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from keycluster.cluster.environment import TlsIdentity
from keycluster.host.dialling.trust import trusting
from keycluster.node.common.system.tls_contexts import server_context

HOST = "login.example"


def issue(name, issuer=None):
    """Returns a key and a certificate without the key usage and the key identifiers that RFC 5280 requires."""
    key, subject, now = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(name), datetime.now(UTC)
    signer, signed_by = (key, subject) if issuer is None else (issuer[0], issuer[1].subject)
    builder = x509.CertificateBuilder(signed_by, subject, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
    extension = (
        x509.BasicConstraints(True, None) if issuer is None else x509.SubjectAlternativeName([x509.DNSName(HOST)])
    )
    return key, builder.add_extension(extension, critical=False).sign(signer, SHA256())


def shake(context, issuer, host=HOST):
    key, certificate = issue("CN=server", issuer)
    private_key = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    identity = TlsIdentity(certificate=certificate.public_bytes(Encoding.DER), private_key=private_key)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = context.wrap_bio(down, up, server_hostname=host), server_context(identity).wrap_bio(up, down, True)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def test_a_ca_need_not_follow_rfc_5280_strictly(tmp_path):
    ca = issue("CN=ours")
    (tmp_path / "ca.pem").write_bytes(ca[1].public_bytes(Encoding.PEM))
    context = trusting(file=tmp_path / "ca.pem")
    shake(context, ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    with pytest.raises(ssl.SSLCertVerificationError):
        shake(context, ca)


def test_other_names_and_other_cas_are_refused():
    ca = issue("CN=ours")
    context = trusting(certificates=ca[1].public_bytes(Encoding.DER))
    assert context.cert_store_stats()["x509"] == 1, "the operating system's CAs aren't trusted too"
    for arguments in ((context, ca, "other.example"), (context, issue("CN=theirs")), (trusting(), ca)):
        with pytest.raises(ssl.SSLCertVerificationError):
            shake(*arguments)
