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
from contextlib import suppress
from dataclasses import dataclass
from dataclasses import replace as replace_field
from hashlib import sha256
from typing import Any, Final

from msgspec.structs import replace

from keycluster.cluster.policies import fold
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.iam import issuers
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.schema.iam.identities import NAME_CHARACTERS_MAX, NAME_PATTERN, Tags
from keycluster.cluster.schema.iam.issuers import (
    TOKEN_SKEW_S,
    IssuerKey,
    IssuerRecord,
    expired_token,
    load_issuer,
    unknown_issuer,
)
from keycluster.cluster.schema.iam.oidc_providers import accepted_audiences
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.state_machine.iam.issuers import NO_KEY_TEXT
from keycluster.cluster.types import SECOND, AccountId, ClusterTime
from keycluster.cluster.wire.errors import InvalidIdentityTokenException, ValidationException
from keycluster.node.kms.serving.issuers.token_signatures import (
    ALGORITHMS,
    algorithms_of,
    is_signed_by,
    load_public_key,
)

TOKEN_CHARACTERS_MAX: Final = 20_000
"""AWS's limit. Kubernetes tokens have about 1,200 characters, and tokens with many groups a few thousand."""
CLAIM_CHARACTERS_MAX: Final = 1_024
CLAIM_VALUES_MAX: Final = 20
"""This limit and the one above apply to `iss`, `sub`, `aud` and `azp`. Only the token's length limits other claims."""
SESSION_NAME_CLAIM: Final = "https://aws.amazon.com/role_session_name"
TAGS_CLAIM: Final = "https://aws.amazon.com/tags"
UNNAMED_KEYS_MAX: Final = 4
"""The maximum number of keys without an id per issuer. Verification has to try each of them."""

NOT_A_TOKEN_TEXT: Final = (
    "The ID Token provided is not a valid JWT. (You may see this error if you sent an Access Token)"  # noqa: S105
)
NOT_GENUINE_TEXT: Final = "The signature of the identity token is not valid"

_TYPES: Final = ("", "jwt", "application/jwt")
"""The accepted `typ` header values. Access and logout tokens have other types, but are signed with the same keys."""
_SURROGATE = re.compile(r"[\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class VerifiedToken:
    """The identity and expiry time from a token that passed verification."""

    identity: WebIdentity
    expires: ClusterTime
    tags: Tags = ()
    """The session tags that the token carries. Their limits haven't been checked."""
    transitive_tag_keys: tuple[str, ...] = ()
    session_name: str = ""
    issued: ClusterTime | None = None
    """None if the token doesn't say."""


class UnknownSigningKey(InvalidIdentityTokenException):
    """None of the issuer's stored keys verifies a token. The issuer may have rotated its keys."""

    def __init__(self, message: str, *, issuer: str, reason: str) -> None:
        super().__init__(message, reason=reason)
        self.issuer = issuer


def session_name(token: VerifiedToken, requested: str | None) -> str:
    """Returns the name of the session: the one in the token or in the request, which must not differ."""
    claimed = token.session_name
    if claimed and requested not in (None, claimed):
        raise ValidationException("RoleSessionName differs from the session name in the identity token")
    if not claimed and requested is None:
        raise ValidationException(f"RoleSessionName is required unless the token has the claim {SESSION_NAME_CLAIM}")
    return requested or claimed


def verify_for_account(token: str, state: StateReader, account: AccountId, now: ClusterTime) -> VerifiedToken:
    """Like `verify_token`, with the claims of the region's version. No error depends on the account.

    The account only determines which of several audiences counts. `check_token_accepted` must follow.
    """

    def find_issuer(url: str) -> IssuerRecord | None:
        issuer = load_issuer(state, url)
        return issuer and replace(issuer, audiences=accepted_audiences(state, account, issuer) or ())

    verified = verify_token(token, find_issuer, now)
    digest = sha256(token.strip().encode()).hexdigest()
    return replace_field(verified, identity=replace(verified.identity, digest=digest))


def verify_token(token: str, find_issuer: Callable[[str], IssuerRecord | None], now: ClusterTime) -> VerifiedToken:
    """Verifies a token's signature against the region's issuers, and its validity period.

    Its audience is the first that the issuer's record lists or, failing that, one that `check_token_accepted` rejects.
    Raises `InvalidIdentityTokenException` or `ExpiredTokenException`. `now` is cluster time.
    """
    if len(token) > TOKEN_CHARACTERS_MAX:
        raise _not_a_token()
    token = token.strip(" \t\r\n")  # SDKs send a token's file as it is, with its line end.
    parts = token.split(".")
    if len(parts) != 3:  # Fewer parts: unsigned. Five parts: encrypted.
        raise _not_a_token()
    header, claims, signature = _read_object(parts[0]), _read_object(parts[1]), _decode(parts[2])
    algorithm, key_id = _read_header(header)
    issuer = _issuer(claims, find_issuer)
    signed = token.rpartition(".")[0].encode()
    key = _verify(issuer, algorithm, key_id, signature, signed)
    expires = _check_times(claims, now)
    party = () if _is_empty(claims.get("azp")) else (_text(claims, "azp"),)
    addressed = () if party and _is_empty(claims.get("aud")) else _texts(claims, "aud")
    audiences = (*party, *addressed)
    audience = next((name for name in audiences if name in issuer.audiences), audiences[0])
    # As at AWS, conditions see `azp` as `aud` if it is present, and the token's own `aud` as `oaud`.
    found = _for_policies(claims) | {"sub": (_text(claims, "sub"),), "aud": party or (audience,), "oaud": addressed}
    present = tuple(sorted((name, values) for name, values in found.items() if values))
    identity = WebIdentity(issuer.url, present, audience, issuers.fingerprint(key))
    return VerifiedToken(identity, expires, *_session_tags(claims), _session_name(claims), _time(claims, "iat"))


def _verify(issuer: IssuerRecord, algorithm: str, key_id: str, signature: bytes, signed: bytes) -> IssuerKey:
    """Returns the issuer's key that matches the header and has signed the token. Raises `UnknownSigningKey`."""
    candidates = []
    for key in issuer.keys:
        is_meant = key.key_id in ("", key_id) or (not key_id and len(issuer.keys) == 1)
        public_key = load_public_key(key.public_key) if is_meant and key.algorithm in ("", algorithm) else None
        if public_key is not None and algorithm in algorithms_of(public_key):
            candidates.append((key, public_key))
    for key, public_key in candidates[: UNNAMED_KEYS_MAX + 1]:
        if is_signed_by(public_key, algorithm, signature, signed):
            return key
    registered = ", ".join(key.key_id or "one without an id" for key in issuer.keys) or "none"
    reason = (
        f"The token's key id is {key_id[:255]!a} and its algorithm {algorithm}. The issuer's registered keys are: "
        f"{registered}. If it has new keys, an operator can run `keycluster iam issuer register` again, which without "
        "--jwks follows later rotations too."
    )
    raise UnknownSigningKey(NOT_GENUINE_TEXT if candidates else NO_KEY_TEXT, issuer=issuer.url, reason=reason)


# Header and claims


def _read_header(header: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the algorithm and the key id ("" if absent). Rejects critical extensions: none is supported."""
    algorithm = header.get("alg")
    key_id, kind = ("" if header.get(name) is None else header[name] for name in ("kid", "typ"))
    if not isinstance(algorithm, str) or not isinstance(key_id, str) or not isinstance(kind, str):
        raise _not_a_token()
    if "crit" in header or kind.lower() not in _TYPES:
        raise _not_a_token()
    if algorithm not in ALGORITHMS:
        raise InvalidIdentityTokenException("The signing algorithm of the identity token is not supported")
    return algorithm, key_id


def _issuer(claims: Mapping[str, Any], find: Callable[[str], IssuerRecord | None]) -> IssuerRecord:
    url = _text(claims, "iss")
    issuer = find(url)
    if issuer is None:
        raise InvalidIdentityTokenException(
            f"{unknown_issuer(url).message}. The issuer is not allowed in this region: an operator must register it"
        )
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


def _for_policies(claims: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Returns the values of all claims by folded name, since condition keys ignore case.

    Nothing is truncated or left out for its size: a Deny on a missing claim wouldn't apply. If names differ only in
    case, the one in lower case counts, so that a custom claim can't pose as a standard one.
    """
    found: dict[str, tuple[str, ...]] = {}
    for name, value in claims.items():
        folded = fold(_encodable(name))
        if folded == name or folded not in claims:
            found[folded] = (*found.get(folded, ()), *_values(value))
    return found


def _values(value: Any) -> tuple[str, ...]:
    """Returns a claim's strings, and its booleans and integers as JSON writes them. Other types are left out."""
    values = value if isinstance(value, list) else [value]
    return tuple(
        _encodable(one) if isinstance(one, str) else json.dumps(one) for one in values if isinstance(one, str | int)
    )


def _session_name(claims: Mapping[str, Any]) -> str:
    name = claims.get(SESSION_NAME_CLAIM)
    if _is_empty(name):
        return ""
    if not isinstance(name, str) or not 2 <= len(name) <= NAME_CHARACTERS_MAX or not NAME_PATTERN.fullmatch(name):
        raise InvalidIdentityTokenException(f"The claim {SESSION_NAME_CLAIM} is not a valid session name")
    return name


def _session_tags(claims: Mapping[str, Any]) -> tuple[Tags, tuple[str, ...]]:
    """Returns the session tags and the transitive tag keys, from AWS's nested or flattened claims."""
    nested, prefix = claims.get(TAGS_CLAIM) or {}, f"{TAGS_CLAIM}/principal_tags/"
    tags = (nested.get("principal_tags") or {}) if isinstance(nested, dict) else None
    if not isinstance(tags, dict):
        raise InvalidIdentityTokenException(f"The claim {TAGS_CLAIM} is malformed")
    tags = tags | {name.removeprefix(prefix): value for name, value in claims.items() if name.startswith(prefix)}
    values = {_encodable(key): _values(value) for key, value in tags.items()}
    if any(len(found) > 1 for found in values.values()):
        raise InvalidIdentityTokenException("A session tag in the identity token has more than one value")
    transitive = (
        *_values(nested.get("transitive_tag_keys")),
        *_values(claims.get(f"{TAGS_CLAIM}/transitive_tag_keys")),
    )
    return tuple(sorted((key, found[0]) for key, found in values.items() if found)), tuple(sorted(set(transitive)))


def _encodable(text: str) -> str:
    """Replaces lone surrogates, which JSON can express but UTF-8 can't, with U+FFFD."""
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)


def _is_empty(value: Any) -> bool:
    return value in (None, "", [])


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
    if any(map(_SURROGATE.search, values)):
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
    except ValueError, RecursionError:
        return None
    return found if isinstance(found, dict) else None


def _decode(part: str) -> bytes:
    """Decodes canonical Base64url: no padding, and no unused bits set."""
    with suppress(ValueError):
        if content := base64.b64decode(part, b"-_", padded=False, ignorechars=b"", canonical=True):
            return content
    raise _not_a_token()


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
