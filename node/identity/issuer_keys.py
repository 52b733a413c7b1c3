"""Parses the public keys of an identity token issuer from a file that an operator supplies.

The file is either a JSON Web Key Set (RFC 7517), as printed by `kubectl get --raw /openid/v1/jwks` and published by
OpenID Connect providers, or a list of PEM keys, as read by the Kubernetes API server.
"""

import base64
import re
from collections.abc import Mapping
from typing import Any, Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key

from keycluster.cluster.schema.identities import ISSUER_KEYS_MAX, IssuerKey
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.identity.token_signatures import ALGORITHMS, PublicKey, algorithms_of
from keycluster.node.identity.web_identity import UNNAMED_KEYS_MAX, read_json_object

FILE_BYTES_MAX: Final = 131_072
KEY_ID_CHARACTERS_MAX: Final = 255
_CURVES: Final[dict[str, ec.EllipticCurve]] = {
    "P-256": ec.SECP256R1(),
    "P-384": ec.SECP384R1(),
    "P-521": ec.SECP521R1(),
}
_PEM = re.compile(rb"-----BEGIN ([A-Z ]+)-----.+?-----END \1-----", re.DOTALL)


def read_issuer_keys(content: bytes) -> tuple[IssuerKey, ...]:
    """Returns the token-signing keys in file order, and skips keys for other uses.

    Raises `ValidationException`.
    """
    if len(content) > FILE_BYTES_MAX:
        raise ValidationException(f"The issuer's key file is larger than {FILE_BYTES_MAX:,} bytes")
    keys = _read_pem(content) if _PEM.search(content) else _read_key_set(content)
    if not 1 <= len(keys) <= ISSUER_KEYS_MAX:
        raise ValidationException(f"An issuer must have 1 to {ISSUER_KEYS_MAX} signing keys, not {len(keys)}")
    named = [key.key_id for key in keys if key.key_id]
    if len(set(named)) != len(named):
        raise ValidationException("Two of the issuer's keys have the same id")
    if len(keys) - len(named) > UNNAMED_KEYS_MAX:
        raise ValidationException(f"At most {UNNAMED_KEYS_MAX} of an issuer's keys may be without an id")
    return keys


def _read_pem(content: bytes) -> tuple[IssuerKey, ...]:
    keys = []
    for block in _PEM.finditer(content):
        if b"PRIVATE" in block[1]:
            raise _private()
        try:
            key = load_pem_public_key(block[0])
        except (ValueError, UnsupportedAlgorithm):
            raise ValidationException(f"The file's {block[1].decode().lower()} is not a valid public key") from None
        keys.append(_issuer_key(key, key_id="", algorithm=""))
    return tuple(keys)


def _read_key_set(content: bytes) -> tuple[IssuerKey, ...]:
    document = read_json_object(content)
    members = None if document is None else document.get("keys")
    if not isinstance(members, list) or not all(isinstance(member, dict) for member in members):
        raise ValidationException("The issuer's keys are neither a JSON Web Key Set nor PEM")
    return tuple(_read_key(member) for member in members if _signs_tokens(member))


def _signs_tokens(member: Mapping[str, Any]) -> bool:
    """Whether a JWK is a signing key of a supported type. Providers also publish encryption keys in the same set."""
    return (
        member.get("kty") in ("RSA", "EC", "OKP")
        and member.get("use", "sig") == "sig"
        and member.get("alg", "RS256") in ALGORITHMS
        and member.get("crv", "P-256") in (*_CURVES, "Ed25519")
    )


def _read_key(member: Mapping[str, Any]) -> IssuerKey:
    if "d" in member:
        raise _private()
    key_id, algorithm = member.get("kid", ""), member.get("alg", "")
    if not isinstance(key_id, str) or len(key_id) > KEY_ID_CHARACTERS_MAX:
        raise ValidationException("The id of one of the issuer's keys is not a string, or is too long")
    try:
        key = _public_key(member)
    except (KeyError, TypeError, ValueError, UnsupportedAlgorithm):
        raise ValidationException(f"The issuer's key {key_id!r} is malformed") from None
    return _issuer_key(key, key_id=key_id, algorithm=algorithm)


def _public_key(member: Mapping[str, Any]) -> PublicKey:
    if member["kty"] == "RSA":
        return rsa.RSAPublicNumbers(_number(member["e"]), _number(member["n"])).public_key()
    if member["kty"] == "OKP":
        return Ed25519PublicKey.from_public_bytes(_bytes(member["x"]))
    curve = _CURVES[member["crv"]]
    return ec.EllipticCurvePublicNumbers(_number(member["x"]), _number(member["y"]), curve).public_key()


def _issuer_key(key: Any, *, key_id: str, algorithm: str) -> IssuerKey:
    fits = algorithms_of(key) if isinstance(key, PublicKey) else ()
    if not fits or algorithm not in ("", *fits):
        raise ValidationException(
            f"The issuer's key {key_id!r} can't sign tokens: it is too weak, or of a kind that isn't supported"
        )
    return IssuerKey(key_id, key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo), algorithm)


def _bytes(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def _number(text: str) -> int:
    return int.from_bytes(_bytes(text), "big")


def _private() -> ValidationException:
    return ValidationException("The file has a private key: supply only public keys, and replace the exposed key")
