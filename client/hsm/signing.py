"""Signs with a key in an HSM cluster, in the formats that OpenSSL and `cryptography` use."""

from dataclasses import dataclass
from typing import Any, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import load_der_public_key

from keycluster.client.hsm.client import HsmClient
from keycluster.cluster.wire.hsm_applications import ObjectInfo
from keycluster.cluster.wire.hsm_mechanisms import DIGEST_INFO_PREFIXES, Hash, Mechanism, Operation


def sign_digest(client: HsmClient, key: ObjectInfo, digest: bytes, hash_: Hash, *, pss: bool = False) -> bytes:
    """Returns an ECDSA signature in DER, or an RSA signature. A PSS salt is as long as the digest."""
    if key.key_type is not None and key.key_type.is_rsa and not pss:
        return client.use(key.name, Operation(Mechanism.RSA_PKCS1, DIGEST_INFO_PREFIXES[hash_] + digest))
    if pss:
        return client.use(key.name, Operation(Mechanism.RSA_PSS, digest, hash_, len(digest)))
    signature = client.use(key.name, Operation(Mechanism.ECDSA, digest))
    half = len(signature) // 2
    return encode_dss_signature(int.from_bytes(signature[:half]), int.from_bytes(signature[half:]))


def sign_request(
    client: HsmClient, key: ObjectInfo, builder: x509.CertificateSigningRequestBuilder, hash_: Hash
) -> x509.CertificateSigningRequest:
    """Signs a certificate signing request with an RSA or EC key."""
    is_rsa = key.key_type is not None and key.key_type.is_rsa
    signer = (_RsaSigner if is_rsa else _EcSigner)(client, key, hash_)
    return builder.sign(cast("Any", signer), getattr(hashes, hash_.name)())


@dataclass(frozen=True)
class _Signer:
    """Lets `cryptography`'s X.509 builders sign with a key in the HSMs, by standing in for a private key.

    It has only the two methods that the builders call. The builders tell RSA from EC keys with `isinstance`.
    """

    client: HsmClient
    key: ObjectInfo
    hash: Hash

    def public_key(self) -> object:
        return load_der_public_key(self.key.public)

    def sign(self, data: bytes, *_parameters: object) -> bytes:
        digest = hashes.Hash(getattr(hashes, self.hash.name)())
        digest.update(data)
        return sign_digest(self.client, self.key, digest.finalize(), self.hash)


@rsa.RSAPrivateKey.register
class _RsaSigner(_Signer):
    pass


@ec.EllipticCurvePrivateKey.register
class _EcSigner(_Signer):
    pass
