"""Parsing and validation of the files with an issuer's public keys."""

import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from keycluster.cluster.schema.identities import ISSUER_KEYS_MAX, IssuerKey
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.identity.issuer_keys import FILE_BYTES_MAX, read_issuer_keys
from keycluster.node.identity.web_identity import UNNAMED_KEYS_MAX
from tests.support.token_issuer import TokenIssuer, encoded

RSA, CURVE, EDWARDS = TokenIssuer("RS256"), TokenIssuer("ES384"), TokenIssuer("EdDSA")


def number(value: int, size: int = 0) -> str:
    return encoded(value.to_bytes(size or (value.bit_length() + 7) // 8))


def jwk(issuer: TokenIssuer, **changed: Any) -> dict[str, Any]:
    """Returns the public key as providers publish it. A value of None omits the field."""
    key = issuer.key.public_key()
    if issuer is EDWARDS:
        kind = {"kty": "OKP", "crv": "Ed25519", "x": encoded(key.public_bytes_raw())}
    elif issuer is CURVE:
        point = key.public_numbers()
        kind = {"kty": "EC", "crv": "P-384", "x": number(point.x, 48), "y": number(point.y, 48)}
    else:
        kind = {"kty": "RSA", "n": number(key.public_numbers().n), "e": "AQAB"}
    member = {"use": "sig", "kid": issuer.algorithm, "alg": issuer.algorithm, **kind, **changed}
    return {name: value for name, value in member.items() if value is not None}


def key_set(*members: Any) -> bytes:
    return json.dumps({"keys": members}).encode()


def pem(issuer: TokenIssuer) -> bytes:
    return issuer.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def test_key_set_is_read() -> None:
    """Keys for encryption, and those of kinds that sign no tokens, are left out."""
    others = [
        jwk(RSA, use="enc", kid="e"),
        jwk(RSA, alg="RSA-OAEP", use=None, kid="o"),
        jwk(CURVE, crv="secp256k1", alg="ES256K", kid="k"),
        {"kty": "oct", "k": "AAAA"},
    ]
    found = read_issuer_keys(key_set(jwk(RSA), *others, jwk(CURVE), jwk(EDWARDS, alg=None)))
    assert found == (
        IssuerKey("RS256", RSA.public_key, "RS256"),
        IssuerKey("ES384", CURVE.public_key, "ES384"),
        IssuerKey("EdDSA", EDWARDS.public_key),
    )


def test_pem_is_read() -> None:
    """This is the format of the Kubernetes API server's `--service-account-key-file`."""
    found = read_issuer_keys(b"# old\n" + pem(RSA) + b"\n# new\n" + pem(CURVE))
    assert found == (IssuerKey("", RSA.public_key), IssuerKey("", CURVE.public_key))


PRIVATE = RSA.key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
REFUSED: dict[str, tuple[bytes, str]] = {
    "nothing": (b"", "neither a JSON Web Key Set nor PEM"),
    "a list": (b"[]", "neither"),
    "keys that are no objects": (key_set("key"), "neither"),
    "a member twice": (b'{"keys": [], "keys": []}', "neither"),
    "no key": (key_set(), "1 to 32 signing keys, not 0"),
    "too many keys": (key_set(*(jwk(RSA, kid=f"{n}") for n in range(ISSUER_KEYS_MAX + 1))), "not 33"),
    "one id twice": (key_set(jwk(RSA), jwk(RSA)), "the same id"),
    "many without an id": (pem(RSA) * (UNNAMED_KEYS_MAX + 1), "At most 4"),
    "too much": (b" " * (FILE_BYTES_MAX + 1), "larger than 131,072 bytes"),
    "a private key": (PRIVATE, "has a private key"),
    "a private key in a set": (key_set(jwk(RSA, d="AQAB")), "has a private key"),
    "a weak key": (pem(TokenIssuer(bits=1024)), "too weak"),
    "an algorithm of other keys": (key_set(jwk(RSA, alg="ES256")), "can't sign tokens"),
    "a point off its curve": (key_set(jwk(CURVE, x="AQAB")), "malformed"),
    "a key without its number": (key_set(jwk(RSA, n=None)), "malformed"),
    "a number that is none": (key_set(jwk(RSA, n=17)), "malformed"),
    "an id that is no text": (key_set(jwk(RSA, kid=17)), "not a string"),
    "PEM of something else": (
        b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----",
        "not a valid public key",
    ),
}


@pytest.mark.parametrize("what", REFUSED)
def test_other_files_are_refused(what: str) -> None:
    content, text = REFUSED[what]
    with pytest.raises(ValidationException, match=text) as refusal:
        read_issuer_keys(content)
    assert len(refusal.value.message) < 200
