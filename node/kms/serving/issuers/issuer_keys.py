"""Parses the public keys of an identity token issuer from an operator's file, or from the issuer's key set.

The file is either a JSON Web Key Set (RFC 7517), as printed by `kubectl get --raw /openid/v1/jwks` and published by
OpenID Connect providers, or a list of PEM keys, as read by the Kubernetes API server. Unusable and repeated keys are
skipped (RFC 7517, section 5), so that one odd key doesn't disable the others.
"""

import base64
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key

from keycluster.cluster.schema.iam.issuers import ISSUER_KEYS_MAX, IssuerKey
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.issuers.token_signatures import PublicKey, algorithms_of
from keycluster.node.kms.serving.issuers.web_identity import UNNAMED_KEYS_MAX, read_json_object

FILE_BYTES_MAX: Final = 131_072
KEY_ID_CHARACTERS_MAX: Final = 255
SKIPPED_NAMED_MAX: Final = 10
_CURVES: Final[dict[str, ec.EllipticCurve]] = {
    "P-256": ec.SECP256R1(),
    "P-384": ec.SECP384R1(),
    "P-521": ec.SECP521R1(),
}
_PEM = re.compile(rb"-----BEGIN ([A-Z ]+)-----.+?-----END \1-----", re.DOTALL)


@dataclass(frozen=True, slots=True)
class KeySet:
    keys: tuple[IssuerKey, ...]
    """The usable signing keys, in their original order."""
    skipped: tuple[str, ...]
    """The reasons for the first few signing keys that are unusable."""


class _Unusable(Exception):
    """One key can't verify tokens. The message says why."""


def read_issuer_keys(content: bytes) -> KeySet:
    """Parses a JSON Web Key Set or PEM. Raises `ValidationException`."""
    if len(content) > FILE_BYTES_MAX:
        raise ValidationException(f"The issuer's key file is larger than {FILE_BYTES_MAX:,} bytes")
    if content.lstrip().startswith(b"{") or not _PEM.search(content):
        return read_key_set(content)
    return _usable(_read_pem, _PEM.finditer(content))


def read_key_set(content: bytes) -> KeySet:
    """Parses a JSON Web Key Set. Raises `ValidationException`."""
    members = (read_json_object(content) or {}).get("keys")
    if not isinstance(members, list):
        raise ValidationException("The issuer's keys are neither a JSON Web Key Set nor PEM")
    objects = [member for member in members if isinstance(member, dict)]
    present = [{name: value for name, value in member.items() if value not in (None, "")} for member in objects]
    if any("d" in member for member in present):
        raise _private()
    return _usable(_read_key, filter(_is_for_signatures, present))


def _usable[T](read: Callable[[T], IssuerKey], entries: Iterable[T]) -> KeySet:
    found, skipped = [], []
    for entry in entries:
        try:
            found.append(read(entry))
        except _Unusable as reason:
            skipped.append(str(reason))
    keys = tuple(dict.fromkeys(found))
    if not 1 <= len(keys) <= ISSUER_KEYS_MAX:
        why = f": {skipped[0]}" if skipped and not keys else ""
        raise ValidationException(f"An issuer must have 1 to {ISSUER_KEYS_MAX} signing keys, not {len(keys)}{why}")
    if sum(not key.key_id for key in keys) > UNNAMED_KEYS_MAX:
        raise ValidationException(f"At most {UNNAMED_KEYS_MAX} of an issuer's keys may be without an id")
    return KeySet(keys, tuple(skipped[:SKIPPED_NAMED_MAX]))


def _read_pem(block: re.Match[bytes]) -> IssuerKey:
    if b"PRIVATE" in block[1]:
        raise _private()
    try:
        is_certificate = block[1] == b"CERTIFICATE"
        key = x509.load_pem_x509_certificate(block[0]).public_key() if is_certificate else load_pem_public_key(block[0])
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise _Unusable(f"the file's {block[1][:40].decode().lower()} is not a valid public key") from None
    return _issuer_key(key, key_id="", algorithm="")


def _is_for_signatures(member: Mapping[str, Any]) -> bool:
    """Whether a JWK is meant to verify signatures. Providers publish their encryption keys in the same set."""
    operations = member.get("key_ops") or ["verify"]
    return member.get("use", "sig") == "sig" and isinstance(operations, list) and "verify" in operations


def _read_key(member: Mapping[str, Any]) -> IssuerKey:
    key_id, algorithm = member.get("kid", ""), member.get("alg", "")
    if not isinstance(key_id, str) or len(key_id) > KEY_ID_CHARACTERS_MAX or not key_id.isprintable():
        raise _Unusable("a key's id is not a string of printable characters, or is too long")
    if member.get("kty") not in ("RSA", "EC", "OKP") or member.get("crv", "P-256") not in (*_CURVES, "Ed25519"):
        raise _unsupported(key_id)
    try:
        key = _public_key(member)
    except KeyError, TypeError, ValueError, UnsupportedAlgorithm:
        raise _Unusable(f"{_named(key_id)} is malformed") from None
    return _issuer_key(key, key_id=key_id, algorithm=algorithm)


def _public_key(member: Mapping[str, Any]) -> PublicKey:
    if member["kty"] == "RSA":
        return rsa.RSAPublicNumbers(_number(member["e"]), _number(member["n"])).public_key()
    if member["kty"] == "OKP":
        return Ed25519PublicKey.from_public_bytes(base64.urlsafe_b64decode(member["x"]))
    curve = _CURVES[member["crv"]]
    return ec.EllipticCurvePublicNumbers(_number(member["x"]), _number(member["y"]), curve).public_key()


def _issuer_key(key: Any, *, key_id: str, algorithm: str) -> IssuerKey:
    fits = algorithms_of(key) if isinstance(key, PublicKey) else ()
    if not fits or algorithm not in ("", *fits):
        raise _unsupported(key_id)
    return IssuerKey(key_id, key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo), algorithm)


def _number(text: str) -> int:
    return int.from_bytes(base64.urlsafe_b64decode(text), "big")


def _named(key_id: str) -> str:
    return f"the key {key_id!a}" if key_id else "a key without an id"


def _unsupported(key_id: str) -> _Unusable:
    return _Unusable(f"{_named(key_id)} can't sign tokens: it is too weak, or of a kind that isn't supported")


def _private() -> ValidationException:
    return ValidationException("The file has a private key: supply only public keys, and replace the exposed key")
