"""Verifies AWS Signature Version 4 on requests to the AWS API (security.md, 10). No I/O and no clock.

Four rules apply:

- The signature must cover the host and all x-amz-* headers except two. AWS's own signers omit those two and the content
  type, because proxies may change them. The body's hash is computed here and never read from a header.
- For an unknown access key a signature is still computed, with a decoy secret, so that the error takes as long as for a
  wrong signature. A node without a lease returns the same error for both (`aws.py`).
- Temporary credentials need their session token, and long-term credentials must come without one. Otherwise the error
  is the same as for an unknown access key.
- A signature in the URL is accepted only by `verify_presigned`, and for at most 15 minutes.

Sources: "Create a signed AWS API request" and "Troubleshoot Signature Version 4" in the AWS IAM User Guide. The error
messages are those of AWS's services. Tested against botocore's own signer.
"""

import hmac
import re
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from hashlib import sha256
from operator import itemgetter
from typing import Final, NamedTuple, NoReturn, Protocol
from urllib.parse import quote_from_bytes, unquote_to_bytes

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC

from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX
from keycluster.cluster.environment import Clock
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.errors import (
    IncompleteSignatureException,
    InvalidSignatureException,
    MissingAuthenticationTokenException,
    UnrecognizedClientException,
)

SERVICE: Final = b"kms"
ALGORITHM: Final = b"AWS4-HMAC-SHA256"
TERMINATOR: Final = b"aws4_request"
TOKEN_HEADER: Final = b"x-amz-security-token"
SKEW_MINUTES_MAX: Final = 5
PRESIGNED_SECONDS_MAX: Final = 900
"""The longest time for which a presigned URL is valid, whatever its X-Amz-Expires says. AWS STS has the same limit."""
SIGNING_KEYS_MAX: Final = 1_024
"""Maximum number of cached signing keys, one per access key. Each saves four HMACs per request."""
FORMS_MAX: Final = 1_024
FORM_BYTES_MAX: Final = 2_048
"""Size limit for caching a parsed Authorization header, including the request's header names. An SDK's request needs
about 500 bytes."""
SIGNATURE_DIGITS: Final = 64
QUERY_FIELDS_MAX: Final = 512

_AUTHORIZATION = re.compile(
    rb"AWS4-HMAC-SHA256 +Credential=([^/,\s]{1,128})/([^/,\s]*)/([^/,\s]*)/([^/,\s]*)/([^/,\s]*)"
    rb" *, *SignedHeaders=([^,\s]+) *, *Signature=([0-9a-f]{64})"
)
_IN_URL = re.compile(rb"(?:^|&)x-amz-", re.IGNORECASE)
_SECONDS = re.compile(rb"[0-9]{1,6}")
_DATE = re.compile(rb"[0-9]{8}T[0-9]{6}Z")
_NEED_NOT_BE_SIGNED = frozenset((b"x-amz-user-agent", b"x-amz-content-sha256", TOKEN_HEADER))
"""ScyllaDB's client adds the session token after signing. That is safe: it must equal the secret's own token."""

_Scope = tuple[bytes, bytes, bytes, bytes]
"""A credential scope: day, region, service and terminator."""

MISMATCH_TEXT: Final = (
    "The request signature we calculated does not match the signature you provided. Check your AWS Secret Access Key "
    "and signing method. Consult the service documentation for details."
)
UNKNOWN_CLIENT_TEXT: Final = "The security token included in the request is invalid."


class HasSecret(Protocol):
    """A credential. An instance's secret must never change, because keys derived from it are cached."""

    @property
    def secret(self) -> bytes: ...

    @property
    def session_token(self) -> str:
        """The session token, or "" for a long-term access key."""
        ...


class SignedRequest:
    """An HTTP request as received. Header names are lower case, values are trimmed, and repeated headers are merged.

    `path` is already canonical, because the server rejects any with a character that needs escaping.
    """

    __slots__ = ("body", "headers", "method", "path", "query")

    def __init__(self, method: bytes, path: bytes, query: bytes, headers: dict[bytes, bytes], body: bytes) -> None:
        self.method: Final = method
        self.path: Final = path
        self.query: Final = query
        self.headers: Final = headers
        self.body: Final = body


@dataclass(frozen=True, slots=True)
class _AuthorizationHeader:
    """A parsed Authorization header without its signature, checked against the names of the request's headers."""

    access_key_id: str
    day: bytes
    scope: bytes
    signed_headers: bytes
    signed_names: tuple[bytes, ...]
    lines: bytes
    """The signed headers in their canonical form, with `%b` for each value."""
    values_of: Callable[[Mapping[bytes, bytes]], bytes | tuple[bytes, ...]]


class _SigningKey[C: HasSecret](NamedTuple):
    """The signing state derived from a credential's secret for one day."""

    credential: C
    day: bytes
    signer: HMAC
    """An HMAC keyed with the signing key. Copying it takes half as long as keying a new one."""
    session_token: bytes


class Verifier[C: HasSecret]:
    """Verifies the signatures for one service. `decoy` is a random secret used in place of an unknown access key's.

    A client's Authorization headers on one day usually differ only in the signature, so their parsed forms are cached.
    A header is cached only after a valid signature, so unauthenticated clients can't fill the cache.
    """

    def __init__(self, region: str, *, decoy: bytes, service: bytes = SERVICE) -> None:
        self._region = region.encode()
        self._service = service
        self._decoy = decoy
        self._forms: dict[tuple[bytes, ...], _AuthorizationHeader] = {}
        self._keys: OrderedDict[str, _SigningKey[C]] = OrderedDict()
        self._decoy_of_day: tuple[bytes, HMAC] | None = None
        self._last_date = (b"", 0)

    def verify(
        self, request: SignedRequest, *, now: ClusterTime, find: Callable[[str], C | None], clock: Clock | None = None
    ) -> C:
        """Returns the credential that signed the request. `find` looks up an access key id in applied state.

        While cluster time is ahead of `clock`, either may be the wrong one, so the request's date may match either.

        Raises MissingAuthenticationToken-, IncompleteSignature-, UnrecognizedClient- or InvalidSignatureException.
        """
        headers = request.headers
        said, _, signature = headers.get(b"authorization", b"").rpartition(b"Signature=")
        date = headers.get(b"x-amz-date") or _date_header(headers)
        kind = (said, *headers)
        known = self._forms.get(kind) if len(signature) == SIGNATURE_DIGITS and not request.query else None
        form = known if known is not None and known.day == date[:8] else self._read_form(request, date)
        self._check_time(date, now, clock)
        credential = self._signed_by(
            form, _string_to_sign(request, form, date), signature, headers.get(TOKEN_HEADER, b""), find
        )
        if known is None:
            self._keep_form(kind, form)
        return credential

    def verify_presigned(self, request: SignedRequest, *, now: ClusterTime, find: Callable[[str], C | None]) -> C:
        """Like `verify`, for a request whose URL has the signature. Anybody may send it again until it expires."""
        pairs = _query_pairs(request.query)
        said = {name: value for name, value in pairs if name.startswith(b"X-Amz-")}
        if len(said) < sum(name.startswith(b"X-Amz-") for name, _ in pairs):
            raise IncompleteSignatureException("An X-Amz- parameter occurs twice in the query string.")
        for part in ("Algorithm", "Credential", "Date", "SignedHeaders", "Signature"):
            if b"X-Amz-" + part.encode() not in said:
                raise IncompleteSignatureException(f"AWS query-string parameters must include 'X-Amz-{part}'.")
        date, signature = said[b"X-Amz-Date"], said[b"X-Amz-Signature"]
        authorization = b"%b Credential=%b, SignedHeaders=%b, Signature=%b" % (
            said[b"X-Amz-Algorithm"],
            said[b"X-Amz-Credential"],
            said[b"X-Amz-SignedHeaders"],
            signature,
        )
        form = self._parse_form(authorization, request.headers, date)
        self._check_expiry(date, said.get(b"X-Amz-Expires", b"%d" % PRESIGNED_SECONDS_MAX), now)
        query = _encoded_query([pair for pair in pairs if pair[0] != b"X-Amz-Signature"])
        signed = _string_to_sign(
            SignedRequest(request.method, request.path, query, request.headers, request.body), form, date
        )
        return self._signed_by(form, signed, signature, said.get(b"X-Amz-Security-Token", b""), find)

    def _check_expiry(self, date: bytes, expires: bytes, now: ClusterTime) -> None:
        if not _SECONDS.fullmatch(expires):
            raise IncompleteSignatureException("X-Amz-Expires must be a number of seconds.")
        signed, seconds = _parse_date(date), min(int(expires), PRESIGNED_SECONDS_MAX)
        if now < signed:
            self._check_time(date, now)
        elif now - signed > seconds * SECOND:
            raise InvalidSignatureException(
                f"Signature expired: the URL was valid for {seconds} s from {date.decode()}"
            )

    def _signed_by(
        self,
        form: _AuthorizationHeader,
        signed: bytes,
        signature: bytes,
        sent_token: bytes,
        find: Callable[[str], C | None],
    ) -> C:
        """Returns the credential that `form` names, if the signature and the session token are its own."""
        credential = find(form.access_key_id)
        if credential is None:
            self._keys.pop(form.access_key_id, None)
            signer, token = self._decoy_signer(form.day), b""
        else:
            _, _, signer, token = self._derived(form, credential)
        signer = signer.copy()
        signer.update(signed)
        is_right = hmac.compare_digest(signer.finalize().hex().encode(), signature)
        has_token = hmac.compare_digest(token, sent_token)
        if credential is None or not has_token:
            raise UnrecognizedClientException(UNKNOWN_CLIENT_TEXT)
        if not is_right:
            raise InvalidSignatureException(MISMATCH_TEXT)
        return credential

    def _keep_form(self, kind: tuple[bytes, ...], form: _AuthorizationHeader) -> None:
        if sum(map(len, kind)) > FORM_BYTES_MAX:
            return
        if len(self._forms) >= FORMS_MAX:
            self._forms.clear()
        self._forms[kind] = form

    def _read_form(self, request: SignedRequest, date: bytes) -> _AuthorizationHeader:
        headers = request.headers
        if has_signature_in_url(request):
            raise IncompleteSignatureException("Signatures in the query string are not supported: use the header.")
        authorization = headers.get(b"authorization")
        if authorization is None:
            raise MissingAuthenticationTokenException("Missing Authentication Token")
        form = self._parse_form(authorization, headers, date)
        if b"x-amz-date" not in headers and b"date" not in form.signed_names:
            raise InvalidSignatureException("'Date' must be a 'SignedHeader' in the AWS Authorization.")
        return form

    def _parse_form(self, authorization: bytes, headers: dict[bytes, bytes], date: bytes) -> _AuthorizationHeader:
        match = _AUTHORIZATION.fullmatch(authorization)
        if match is None or not _DATE.fullmatch(date):
            _refuse_incomplete(authorization, date)
        access_key_id, day, region, service, terminator, signed_headers, _ = match.groups()
        return self._form_of(access_key_id, (day, region, service, terminator), signed_headers, headers, date)

    def read_asymmetric(
        self, request: SignedRequest, algorithm: bytes, scope: _Scope, signed_headers: bytes
    ) -> tuple[int, bytes]:
        """Returns the Unix time and the string to sign of a request that a certificate's key has signed.

        The caller checks the time and the signature.
        """
        date = request.headers.get(b"x-amz-date", b"")
        if not _DATE.fullmatch(date):
            raise IncompleteSignatureException("X-Amz-Date must be in ISO-8601 'basic format'.")
        form = self._form_of(b"", scope, signed_headers, request.headers, date)
        return _parse_date(date) // SECOND, _string_to_sign(request, form, date, algorithm)

    def _form_of(
        self, access_key_id: bytes, scope: _Scope, signed_headers: bytes, headers: dict[bytes, bytes], date: bytes
    ) -> _AuthorizationHeader:
        day = scope[0]
        if scope[1:] != (self._region, self._service, TERMINATOR) or day != date[:8]:
            self._refuse_scope(scope, date)
        names = tuple(signed_headers.split(b";"))
        _check_signed_headers(headers, names)
        lines = b"\n".join(name.replace(b"%", b"%%") + b":%b" for name in names)
        return _AuthorizationHeader(
            access_key_id.decode("latin-1"), day, b"/".join(scope), signed_headers, names, lines, itemgetter(*names)
        )

    def _refuse_scope(self, scope: _Scope, date: bytes) -> NoReturn:
        day, region, service, terminator = scope
        wrong = []
        if region != self._region:
            wrong.append(f"Credential should be scoped to a valid region, not '{_text(region)}'. ")
        if service != self._service:
            wrong.append(f"Credential should be scoped to correct service: '{self._service.decode()}'. ")
        if terminator != TERMINATOR:
            wrong.append(
                f"Credential should be scoped with a valid terminator: '{TERMINATOR.decode()}', "
                f"not '{_text(terminator)}'. "
            )
        if day != date[:8]:
            wrong.append(
                f"Date in Credential scope does not match YYYYMMDD from ISO-8601 version of date from HTTP: "
                f"'{_text(day)}' != '{_text(date[:8])}', from '{_text(date)}'. "
            )
        raise InvalidSignatureException("".join(wrong))

    def _check_time(self, date: bytes, now: ClusterTime, clock: Clock | None = None) -> None:
        if self._last_date[0] != date:
            self._last_date = (date, _parse_date(date))
        behind = now - self._last_date[1]
        allowed = SKEW_MINUTES_MAX * 60 * SECOND
        if -allowed <= behind <= allowed:
            return
        wall = now if clock is None else clock.wall()
        if now - wall > STANDSTILL_NS_MAX and abs(wall - self._last_date[1]) <= allowed:
            return
        sent, here = date.decode(), datetime.fromtimestamp(now // SECOND, UTC)
        skew = timedelta(minutes=SKEW_MINUTES_MAX)
        if behind > 0:
            raise InvalidSignatureException(
                f"Signature expired: {sent} is now earlier than {here - skew:%Y%m%dT%H%M%SZ} "
                f"({here:%Y%m%dT%H%M%SZ} - {SKEW_MINUTES_MAX} min.)"
            )
        raise InvalidSignatureException(
            f"Signature not yet current: {sent} is still later than {here + skew:%Y%m%dT%H%M%SZ} "
            f"({here:%Y%m%dT%H%M%SZ} + {SKEW_MINUTES_MAX} min.)"
        )

    def _derived(self, form: _AuthorizationHeader, credential: C) -> _SigningKey[C]:
        kept = self._keys.get(form.access_key_id)
        if kept is not None and kept.credential is credential and kept.day == form.day:
            return kept
        self._keys.pop(form.access_key_id, None)
        self._keys[form.access_key_id] = derived = _SigningKey(
            credential, form.day, self._signer(credential.secret, form.day), credential.session_token.encode()
        )
        if len(self._keys) > SIGNING_KEYS_MAX:
            self._keys.popitem(last=False)
        return derived

    def _decoy_signer(self, day: bytes) -> HMAC:
        if self._decoy_of_day is None or self._decoy_of_day[0] != day:
            self._decoy_of_day = day, self._signer(self._decoy, day)
        return self._decoy_of_day[1]

    def _signer(self, secret: bytes, day: bytes) -> HMAC:
        return HMAC(derive_signing_key(secret, day=day, region=self._region, service=self._service), SHA256())


def has_signature_in_url(request: SignedRequest) -> bool:
    return _IN_URL.search(request.query) is not None


def derive_signing_key(secret: bytes, *, day: bytes, region: bytes, service: bytes) -> bytes:
    """The signing key for one day (YYYYMMDD), one region and one service."""
    key = b"AWS4" + secret
    for part in (day, region, service, TERMINATOR):
        key = hmac.digest(key, part, "sha256")
    return key


def _check_signed_headers(headers: Mapping[bytes, bytes], signed: tuple[bytes, ...]) -> None:
    if b"host" not in signed or list(signed) != sorted(set(signed)):
        raise InvalidSignatureException(
            "'Host' must be a 'SignedHeader' in the AWS Authorization, and SignedHeaders sorted and in lower case."
        )
    for name in headers:
        if name.startswith(b"x-amz-") and name not in signed and name not in _NEED_NOT_BE_SIGNED:
            raise InvalidSignatureException(f"'{_text(name)}' must be a 'SignedHeader' in the AWS Authorization.")
    for name in signed:
        if name not in headers:
            raise InvalidSignatureException(f"'{_text(name)}' is a 'SignedHeader', but the request has no such header.")


def _string_to_sign(
    request: SignedRequest, form: _AuthorizationHeader, date: bytes, algorithm: bytes = ALGORITHM
) -> bytes:
    canonical = b"%b\n%b\n%b\n%b\n\n%b\n%b" % (
        request.method,
        request.path,
        _canonical_query(request.query),
        _canonical_headers(request.headers, form),
        form.signed_headers,
        sha256(request.body).hexdigest().encode(),
    )
    return b"%b\n%b\n%b\n%b" % (algorithm, date, form.scope, sha256(canonical).hexdigest().encode())


def _canonical_headers(headers: Mapping[bytes, bytes], form: _AuthorizationHeader) -> bytes:
    """Returns the canonical headers, one per line, with runs of whitespace collapsed to one space."""
    lines = form.lines % form.values_of(headers)
    if b"  " in lines or b"\t" in lines:
        lines = form.lines % tuple(b" ".join(headers[name].split()) for name in form.signed_names)
    return lines


def _canonical_query(query: bytes) -> bytes:
    return _encoded_query(_query_pairs(query)) if query else b""


def _query_pairs(query: bytes) -> list[tuple[bytes, bytes]]:
    """Decodes a query string. A plus sign is a space, as it is for the form's parser."""
    if query.count(b"&") >= QUERY_FIELDS_MAX:
        raise IncompleteSignatureException(f"A query string may have at most {QUERY_FIELDS_MAX} parameters.")
    parts = (pair.partition(b"=") for pair in query.replace(b"+", b" ").split(b"&"))
    return [(unquote_to_bytes(name), unquote_to_bytes(value)) for name, _, value in parts]


def _encoded_query(pairs: list[tuple[bytes, bytes]]) -> bytes:
    encoded = sorted((quote_from_bytes(name, safe=""), quote_from_bytes(value, safe="")) for name, value in pairs)
    return "&".join(f"{name}={value}" for name, value in encoded).encode()


def _date_header(headers: Mapping[bytes, bytes]) -> bytes:
    """Converts the Date header, which may replace X-Amz-Date, to that header's format.

    Returns it unchanged if it isn't an HTTP date.
    """
    date = headers.get(b"date", b"")
    try:
        return parsedate_to_datetime(date.decode()).astimezone(UTC).strftime("%Y%m%dT%H%M%SZ").encode()
    except ValueError, OverflowError:
        return date


def _parse_date(date: bytes) -> int:
    """Returns the Unix time in nanoseconds. Raises IncompleteSignatureException for an invalid date, such as day 32."""
    try:
        moment = datetime.strptime(date.decode(), "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC)
    except ValueError:
        raise IncompleteSignatureException(f"Date must be in ISO-8601 'basic format'. Got '{_text(date)}'.") from None
    return int(moment.timestamp()) * SECOND


def _refuse_incomplete(authorization: bytes, date: bytes) -> NoReturn:
    """Raises AWS's error for an incomplete or malformed header. The message never contains the signature."""
    algorithm, _, rest = authorization.partition(b" ")
    if not algorithm.startswith(b"AWS4-"):
        raise MissingAuthenticationTokenException("Missing Authentication Token")
    if algorithm != ALGORITHM:
        raise IncompleteSignatureException(f"Unsupported AWS 'algorithm': '{_text(algorithm)}'.")
    given = {part.strip().partition(b"=")[0] for part in rest.split(b",")}
    wrong = [
        f"Authorization header requires '{name}' parameter. "
        for name in ("Credential", "Signature", "SignedHeaders")
        if name.encode() not in given
    ]
    if not date:
        wrong.append("Authorization header requires existence of an 'X-Amz-Date' header. ")
    elif not _DATE.fullmatch(date):
        wrong.append(f"Date must be in ISO-8601 'basic format'. Got '{_text(date)}'. ")
    if not wrong:
        wrong.append(
            "Credential must have exactly 5 slash-delimited elements, e.g. keyid/date/region/service/term, and "
            "Signature 64 hexadecimal digits. "
        )
    raise IncompleteSignatureException("".join(wrong))


def _text(content: bytes) -> str:
    """Truncates and decodes bytes from an unauthenticated client, for use in an error message."""
    return content[:64].decode("ascii", "replace")
