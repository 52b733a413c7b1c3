"""Verifies identity tokens from Kubernetes service accounts and from any OpenID Connect provider.

A token is a signed JSON Web Token (RFC 7515, 7519). Unauthenticated clients can send any token, so this parser is
strict (RFC 8725):

- Only the issuer's registered keys are used, and only those that fit the token's algorithm. Keys embedded in a token
  are ignored.
- Duplicate JSON fields and non-canonical Base64 are rejected, so that every parser sees the same claims. JWT libraries
  accept both, so none is used.
- Work is bounded by limits on the token's length and on the number of candidate keys.

`token_signatures.py` implements the algorithms.
"""

import base64
import json
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from keycluster.cluster.policies import CLAIMS
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.identities import (
    TOKEN_SKEW_S,
    IssuerRecord,
    expired_token,
    unknown_issuer,
)
from keycluster.cluster.schema.records import WebIdentity
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.errors import InvalidIdentityTokenException
from keycluster.node.identity.token_signatures import ALGORITHMS, algorithms_of, is_signed_by, load_public_key

TOKEN_CHARACTERS_MAX: Final = 20_000
"""AWS's limit. Kubernetes tokens have about 1,200 characters, and tokens with many groups a few thousand."""
CLAIM_CHARACTERS_MAX: Final = 1_024
CLAIM_VALUES_MAX: Final = 20
UNNAMED_KEYS_MAX: Final = 4
"""The maximum number of keys without an id per issuer. Verification has to try each of them."""

NOT_A_TOKEN_TEXT: Final = (
    "The ID Token provided is not a valid JWT. (You may see this error if you sent an Access Token)"  # noqa: S105
)
NO_KEY_TEXT: Final = (
    "Couldn't retrieve verification key from your identity provider, please reference AssumeRoleWithWebIdentity "
    "documentation for requirements"
)
NOT_GENUINE_TEXT: Final = "The signature of the identity token is not valid"
AUDIENCE_TEXT: Final = "Incorrect token audience"

_TYPES: Final = (None, "jwt", "application/jwt")
"""The accepted `typ` header values. Access and logout tokens have other types, but are signed with the same keys."""
_BASE64URL = re.compile(r"[A-Za-z0-9_-]+", re.ASCII)


@dataclass(frozen=True, slots=True)
class VerifiedToken:
    """The identity and expiry time from a token that passed verification."""

    identity: WebIdentity
    expires: ClusterTime


def verify_token(token: str, find_issuer: Callable[[str], IssuerRecord | None], now: ClusterTime) -> VerifiedToken:
    """Verifies a token's signature against the region's issuers, and its audience and validity period.

    Raises `InvalidIdentityTokenException` or `ExpiredTokenException`. `now` is cluster time.
    """
    if len(token) > TOKEN_CHARACTERS_MAX:
        raise _not_a_token()
    parts = token.split(".")
    if len(parts) != 3:  # Fewer parts: unsigned. Five parts: encrypted.
        raise _not_a_token()
    header, claims, signature = _read_object(parts[0]), _read_object(parts[1]), _decode(parts[2])
    algorithm, key_id = _read_header(header)
    issuer = _issuer(claims, find_issuer)
    signed = token.rpartition(".")[0].encode()
    _verify(issuer, algorithm, key_id, signature, signed)
    expires = _check_times(claims, now)
    audience = next((name for name in _texts(claims, "aud") if name in issuer.audiences), None)
    if audience is None:
        raise InvalidIdentityTokenException(AUDIENCE_TEXT)
    return VerifiedToken(WebIdentity(issuer.url, _for_policies(claims, audience)), expires)


def _verify(issuer: IssuerRecord, algorithm: str, key_id: str, signature: bytes, signed: bytes) -> None:
    """Raises `InvalidIdentityTokenException` unless an issuer key that matches the header has signed the token."""
    keys = []
    for key in issuer.keys:
        is_meant = key.key_id in ("", key_id) or (not key_id and len(issuer.keys) == 1)
        public_key = load_public_key(key.public_key) if is_meant and key.algorithm in ("", algorithm) else None
        if public_key is not None and algorithm in algorithms_of(public_key):
            keys.append(public_key)
    if not keys:
        raise InvalidIdentityTokenException(NO_KEY_TEXT)
    if not is_signed_by(keys[: UNNAMED_KEYS_MAX + 1], algorithm, signature, signed):
        raise InvalidIdentityTokenException(NOT_GENUINE_TEXT)


# Header and claims


def _read_header(header: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the algorithm and the key id ("" if absent). Rejects critical extensions: none is supported."""
    algorithm, key_id, kind = header.get("alg"), header.get("kid", ""), header.get("typ")
    is_right = isinstance(algorithm, str) and isinstance(key_id, str) and isinstance(kind, str | None)
    if not is_right or "crit" in header or (kind.lower() if kind else kind) not in _TYPES:
        raise _not_a_token()
    if algorithm not in ALGORITHMS:
        raise InvalidIdentityTokenException("The signing algorithm of the identity token is not supported")
    return algorithm, key_id


def _issuer(claims: Mapping[str, Any], find: Callable[[str], IssuerRecord | None]) -> IssuerRecord:
    url = _text(claims, "iss")
    issuer = find(url)
    if issuer is None:
        raise unknown_issuer(url)
    return issuer


def _check_times(claims: Mapping[str, Any], now: ClusterTime) -> ClusterTime:
    """Checks the validity period and returns the expiry time. Issuers' clocks may be off by `TOKEN_SKEW_S`."""
    expires = _time(claims, "exp")
    if expires is None:
        raise _missing("exp")
    if now >= expires + TOKEN_SKEW_S * SECOND:
        raise expired_token(now, expires)
    begins = max(_time(claims, "nbf") or 0, _time(claims, "iat") or 0)
    if now < begins - TOKEN_SKEW_S * SECOND:
        raise InvalidIdentityTokenException("The identity token is not valid yet")
    return expires


def _for_policies(claims: Mapping[str, Any], audience: str) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Returns the claims that policy conditions can test. As at AWS, `azp` replaces `aud` if it is present."""
    found = {name: _texts(claims, name) for name in CLAIMS if name in claims}
    found["sub"], found["aud"] = (_text(claims, "sub"),), (_text(claims, "azp") if "azp" in claims else audience,)
    return tuple(sorted(found.items()))


def _text(claims: Mapping[str, Any], name: str) -> str:
    texts = _texts(claims, name)
    if len(texts) != 1 or isinstance(claims[name], list):
        raise _not_a_token()
    return texts[0]


def _texts(claims: Mapping[str, Any], name: str) -> tuple[str, ...]:
    """Returns the values of a required claim that is a string or a list of strings."""
    value = claims.get(name)
    if value is None:
        raise _missing(name)
    values = value if isinstance(value, list) else [value]
    if not 1 <= len(values) <= CLAIM_VALUES_MAX:
        raise _not_a_token()
    if not all(isinstance(text, str) and 1 <= len(text) <= CLAIM_CHARACTERS_MAX for text in values):
        raise _not_a_token()
    return tuple(values)


def _time(claims: Mapping[str, Any], name: str) -> ClusterTime | None:
    """Parses a claim in seconds since the Unix epoch, rounding down fractions. Returns None if it is absent."""
    value = claims.get(name)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= TIME_MAX // SECOND:
        raise _not_a_token()
    return ClusterTime(math.floor(value) * SECOND)


# Encoding


def _read_object(part: str) -> dict[str, Any]:
    found = read_json_object(_decode(part))
    if found is None:
        raise _not_a_token()
    return found


def read_json_object(content: bytes) -> dict[str, Any] | None:
    """Parses a JSON object. Returns None if the content is not one, or has a duplicate field."""
    try:
        found = json.loads(content.decode(), object_pairs_hook=_unique, parse_constant=_no_constant)
    except (ValueError, RecursionError):
        return None
    return found if isinstance(found, dict) else None


def _decode(part: str) -> bytes:
    """Decodes canonical Base64url: no padding, and no unused bits set."""
    if _BASE64URL.fullmatch(part) is None or len(part) % 4 == 1:
        raise _not_a_token()
    content = base64.urlsafe_b64decode(part + "=" * (-len(part) % 4))
    if base64.urlsafe_b64encode(content).rstrip(b"=") != part.encode():
        raise _not_a_token()
    return content


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError
    return members


def _no_constant(_: str) -> Any:
    """Rejects NaN and Infinity, which Python's `json` accepts though JSON has neither."""
    raise ValueError


def _not_a_token() -> InvalidIdentityTokenException:
    return InvalidIdentityTokenException(NOT_A_TOKEN_TEXT)


def _missing(claim: str) -> InvalidIdentityTokenException:
    return InvalidIdentityTokenException(f"Missing a required claim: {claim}")
