"""CAs and machines whose keys follow from a seed. ECDSA derives its nonces by RFC 6979, so their signatures do too."""

import random
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from keycluster.cluster.wire import rolesanywhere as wire

_BEGIN: Final = datetime(2000, 1, 1, tzinfo=UTC)
_END: Final = datetime(2200, 1, 1, tzinfo=UTC)
_CURVE: Final = ec.SECP256R1()


@dataclass(frozen=True, slots=True)
class Holder:
    """A certificate with its key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @staticmethod
    def issue(name: str, rng: random.Random, *, issuer: Holder | None = None) -> Holder:
        """Without an issuer, it is a self-signed CA."""
        key = ec.derive_private_key(rng.randrange(1, _CURVE.group_order), _CURVE)
        subject = x509.Name.from_rfc4514_string(f"CN={name}")
        issuer_name, signer = (subject, key) if issuer is None else (issuer.certificate.subject, issuer.key)
        builder = x509.CertificateBuilder(issuer_name, subject, key.public_key(), 1 + rng.getrandbits(64), _BEGIN, _END)
        builder = builder.add_extension(x509.BasicConstraints(ca=issuer is None, path_length=None), critical=True)
        return Holder(builder.sign(signer, SHA256(), ecdsa_deterministic=True), key)

    @property
    def source(self) -> wire.AnchorSource:
        pem = self.certificate.public_bytes(Encoding.PEM).decode()
        return wire.AnchorSource(source_data=wire.SourceData(x509_certificate_data=pem))

    def crl(self, *revoked: Holder) -> bytes:
        entries = [x509.RevokedCertificateBuilder(one.certificate.serial_number, _BEGIN).build() for one in revoked]
        builder = x509.CertificateRevocationListBuilder(self.certificate.subject, _BEGIN, _END, [], entries)
        return builder.sign(self.key, SHA256(), ecdsa_deterministic=True).public_bytes(Encoding.DER)

    def signed(self, request: wire.CreateSessionRequest, now: int) -> wire.CreateSessionRequest:
        """`now` is in Unix seconds."""
        der = self.certificate.public_bytes(Encoding.DER)
        signature = self.key.sign(
            wire.signed_message(request, der, now), ec.ECDSA(SHA256(), deterministic_signing=True)
        )
        proof = wire.CertificateProof(certificate=der, signed_at=now, signature=signature)
        return replace(request, certificate_proof=proof)
