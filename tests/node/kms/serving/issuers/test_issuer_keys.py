"""Parsing and validation of the files with an issuer's public keys."""

import json
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.iam.issuers import ISSUER_KEYS_MAX, IssuerKey
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.issuers.issuer_keys import FILE_BYTES_MAX, read_issuer_keys
from keycluster.node.kms.serving.issuers.web_identity import UNNAMED_KEYS_MAX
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
    found = read_issuer_keys(key_set(jwk(RSA), *others, jwk(CURVE), jwk(EDWARDS, alg=None))).keys
    assert found == (
        IssuerKey("RS256", RSA.public_key, "RS256"),
        IssuerKey("ES384", CURVE.public_key, "ES384"),
        IssuerKey("EdDSA", EDWARDS.public_key),
    )


def test_pem_is_read() -> None:
    """This is the format of the Kubernetes API server's `--service-account-key-file`."""
    found = read_issuer_keys(b"# old\n" + pem(RSA) + b"\n# new\n" + pem(CURVE)).keys
    assert found == (IssuerKey("", RSA.public_key), IssuerKey("", CURVE.public_key))


ODD = {
    "the same key": (jwk(RSA), ""),
    "no object": ("key", ""),
    "for encryption": (jwk(CURVE, use=None, key_ops=["deriveKey"]), ""),
    "weak": (jwk(TokenIssuer(bits=1024), kid="old"), "the key 'old' can't sign tokens"),
    "a list of algorithms": (jwk(CURVE, alg=["ES384"]), "can't sign tokens"),
    "an object as its curve": (jwk(CURVE, crv={}), "can't sign tokens"),
    "only a certificate chain": (jwk(RSA, kid="x", n=None, e=None, x5c=["AAAA"]), "malformed"),
    "control characters": (jwk(CURVE, kid="\x1b[2J"), "not a string of printable"),
    "a lone surrogate": (jwk(CURVE, kid="\ud800"), "not a string of printable"),
}


@pytest.mark.parametrize("what", ODD)
def test_odd_key_is_skipped(what):
    member, reason = ODD[what]
    found = read_issuer_keys(key_set(member, jwk(RSA)))
    assert found.keys == (IssuerKey("RS256", RSA.public_key, "RS256"),)
    assert len(found.skipped) == bool(reason)
    assert reason in "".join(found.skipped)


def test_keys_may_share_an_id_and_have_null_fields():
    """RFC 7517, section 4.5. Entra's keys have no `alg`, and some servers write absent fields as null."""
    members = jwk(RSA, kid="k", x5t="AAAA") | {"alg": None, "use": None, "d": None, "crv": ""}, jwk(CURVE, kid="k")
    assert read_issuer_keys(key_set(*members)).keys == (
        IssuerKey("k", RSA.public_key),
        IssuerKey("k", CURVE.public_key, "ES384"),
    )


VALUES = st.none() | st.integers() | st.text(max_size=6) | st.lists(st.text(max_size=6), max_size=2) | st.just({})
FIELDS = st.sampled_from(["kty", "kid", "alg", "use", "key_ops", "crv", "n", "e", "x", "y"])


@settings(max_examples=60, deadline=None)
@given(issuer=st.sampled_from([RSA, CURVE, EDWARDS]), changed=st.dictionaries(FIELDS, VALUES, max_size=3))
def test_no_public_key_disables_the_others(issuer, changed):
    found = read_issuer_keys(key_set(jwk(issuer) | changed, jwk(RSA, kid="good")))
    assert IssuerKey("good", RSA.public_key, "RS256") in found.keys


PRIVATE = RSA.key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
REFUSED: dict[str, tuple[bytes, str]] = {
    "nothing": (b"", "neither a JSON Web Key Set nor PEM"),
    "a list": (b"[]", "neither"),
    "keys that are no objects": (key_set("key"), "not 0"),
    "a member twice": (b'{"keys": [], "keys": []}', "neither"),
    "no key": (key_set(), "1 to 32 signing keys, not 0"),
    "too many keys": (key_set(*(jwk(RSA, kid=f"{n}") for n in range(ISSUER_KEYS_MAX + 1))), "not 33"),
    "many without an id": (
        b"".join(pem(TokenIssuer("EdDSA", number=n)) for n in range(UNNAMED_KEYS_MAX + 1)),
        "At most 4",
    ),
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
