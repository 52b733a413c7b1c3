"""Issues identity tokens with real keys, like a Kubernetes cluster or another OpenID Connect provider.

issuer = TokenIssuer()
token = issuer.token(issuer.claims(NOW))
verify_token(token, issuer.find, NOW)
"""

import base64
import json
from functools import cache
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256, SHA384, SHA512
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keycluster.cluster.schema.iam.issuers import IssuerKey, IssuerRecord
from keycluster.cluster.types import SECOND, ClusterTime

URL = "https://kubernetes.default.svc.cluster.local"
AUDIENCE = "sts.amazonaws.com"
SUBJECT = "system:serviceaccount:payments:api"
HASHES = {"256": SHA256(), "384": SHA384(), "512": SHA512()}
CURVES = {"ES256": ec.SECP256R1(), "ES384": ec.SECP384R1(), "ES512": ec.SECP521R1()}


@cache
def private_key(algorithm: str, bits: int = 2048, number: int = 0) -> Any:
    """Returns a private key. Cached, because generating RSA keys is slow."""
    if algorithm[:2] in ("RS", "PS"):
        return _rsa_key(bits, number)
    return ec.generate_private_key(CURVES[algorithm]) if algorithm in CURVES else Ed25519PrivateKey.generate()


@cache
def _rsa_key(bits: int, number: int) -> rsa.RSAPrivateKey:
    """Returns a key that all RSA algorithms share. `number` selects one of several."""
    return rsa.generate_private_key(65537, bits)


def encoded(content: bytes | dict[str, Any]) -> str:
    if isinstance(content, dict):
        content = json.dumps(content).encode()
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()


def sign(algorithm: str, key: Any, signed: bytes) -> bytes:
    """Signs as the RFC specifies, independently of the verifier under test."""
    if algorithm.startswith("Ed"):
        return key.sign(signed)
    digest = HASHES[algorithm[2:]]
    if algorithm.startswith("RS"):
        return key.sign(signed, padding.PKCS1v15(), digest)
    if algorithm.startswith("PS"):
        return key.sign(signed, padding.PSS(padding.MGF1(digest), padding.PSS.DIGEST_LENGTH), digest)
    size = {"ES256": 32, "ES384": 48, "ES512": 66}[algorithm]
    return b"".join(number.to_bytes(size, "big") for number in decode_dss_signature(key.sign(signed, ec.ECDSA(digest))))


class TokenIssuer:
    def __init__(self, algorithm: str = "RS256", *, key_id: str = "key-1", bits: int = 2048, number: int = 0) -> None:
        self.algorithm = algorithm
        self.key_id = key_id
        self.key = private_key(algorithm, bits, number)

    @property
    def public_key(self) -> bytes:
        return self.key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)

    @property
    def record(self) -> IssuerRecord:
        return IssuerRecord(URL, (AUDIENCE, "vault"), (IssuerKey(self.key_id, self.public_key),), ClusterTime(0))

    def find(self, url: str) -> IssuerRecord | None:
        return self.record if url == URL else None

    def claims(self, now: ClusterTime, **changed: Any) -> dict[str, Any]:
        """Returns claims like those from Kubernetes' API server. A value of None omits a claim."""
        issued = now // SECOND
        claims = {
            "aud": [AUDIENCE],
            "exp": issued + 3600,
            "iat": issued,
            "iss": URL,
            "jti": "6a9bbd6e-4ba8-4b4c-9b4b-1f0a3b6d9e21",
            "kubernetes.io": {"namespace": "payments", "serviceaccount": {"name": "api", "uid": "0b1c"}},
            "nbf": issued,
            "sub": SUBJECT,
            **changed,
        }
        return {name: value for name, value in claims.items() if value is not None}

    def header(self, **changed: Any) -> dict[str, Any]:
        header = {"alg": self.algorithm, "kid": self.key_id, **changed}
        return {name: value for name, value in header.items() if value is not None}

    def token(self, claims: dict[str, Any] | bytes, header: dict[str, Any] | bytes | None = None) -> str:
        signed = f"{encoded(header or self.header())}.{encoded(claims)}"
        return f"{signed}.{encoded(sign(self.algorithm, self.key, signed.encode()))}"


def key_set(*issuers: TokenIssuer) -> bytes:
    """Returns a JSON Web Key Set with these issuers' keys, written independently of the parser under test."""
    return json.dumps({"keys": [_published(issuer) for issuer in issuers]}).encode()


def _published(issuer: TokenIssuer) -> dict[str, str]:
    public = issuer.key.public_key()
    about = {"kid": issuer.key_id, "use": "sig", "alg": issuer.algorithm}
    if isinstance(public, rsa.RSAPublicKey):
        numbers = public.public_numbers()
        return {**about, "kty": "RSA", "n": _number(numbers.n), "e": _number(numbers.e)}
    if isinstance(public, ec.EllipticCurvePublicKey):
        point, size = public.public_numbers(), (public.key_size + 7) // 8
        curve = {"secp256r1": "P-256", "secp384r1": "P-384", "secp521r1": "P-521"}[public.curve.name]
        return {**about, "kty": "EC", "crv": curve, "x": _number(point.x, size), "y": _number(point.y, size)}
    return {**about, "kty": "OKP", "crv": "Ed25519", "x": encoded(public.public_bytes(Encoding.Raw, PublicFormat.Raw))}


def _number(value: int, size: int | None = None) -> str:
    return encoded(value.to_bytes(size or (value.bit_length() + 7) // 8, "big"))
