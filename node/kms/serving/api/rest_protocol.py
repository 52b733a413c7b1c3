"""Converts between the wire types and the REST JSON protocol, which IAM Roles Anywhere speaks.

The method and the path name the operation. Members are in camelCase, and times in ISO 8601.
"""

import json
import re
from base64 import b64decode
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl

import msgspec
from msgspec.structs import replace

from keycluster.cluster.schema.roles_anywhere.logins import CREATE_SESSION
from keycluster.cluster.wire import rolesanywhere as wire
from keycluster.cluster.wire.errors import (
    IncompleteSignatureException,
    KmsError,
    SerializationException,
    UnknownOperationException,
    ValidationException,
)
from keycluster.cluster.wire.strict import DUPLICATE_TEXT, MALFORMED_TEXT, StrictDecoder
from keycluster.node.kms.serving.api.sigv4 import SignedRequest, Verifier
from keycluster.node.kms.serving.handlers.roles_anywhere.logins import HeaderProof

SERVICE: Final = b"rolesanywhere"
CONTENT_TYPE: Final = b"application/json"
METHODS: Final = (b"GET", b"POST", b"PATCH", b"DELETE")
PATHS: Final = re.compile(rb"(/[A-Za-z0-9-]{1,64}){1,3}")
"""None needs escaping. So a resource is named by its id, and not by its ARN."""
SESSIONS: Final = (b"POST", b"/sessions")

_NOUNS: Final = {b"trustanchor": "TrustAnchor", b"profile": "Profile", b"crl": "Crl"}
_VERBS: Final = {
    (b"GET",): "Get",
    (b"PATCH",): "Update",
    (b"DELETE",): "Delete",
    (b"POST", b"enable"): "Enable",
    (b"POST", b"disable"): "Disable",
}
_FIXED: Final = {
    (b"POST", b"/trustanchors"): "CreateTrustAnchor",
    (b"POST", b"/profiles"): "CreateProfile",
    (b"POST", b"/crls"): "ImportCrl",
    (b"POST", b"/TagResource"): "TagResource",
    (b"POST", b"/UntagResource"): "UntagResource",
    (b"GET", b"/ListTagsForResource"): "ListTagsForResource",
    **{(b"GET", b"/%bs" % path): f"List{noun}s" for path, noun in _NOUNS.items()},
}
_CREATED: Final = ("CreateTrustAnchor", "CreateProfile", "ImportCrl", "TagResource", "CreateSession")
_TIMES: Final = ("CreatedAt", "UpdatedAt", "ExpiresAt", "Expiration")
_NUMBERS: Final = ("PageSize",)
_QUERY_FIELDS_MAX: Final = 16
_AUTHORIZATION: Final = re.compile(
    rb"(AWS4-X509-(?:RSA|ECDSA)-SHA256) +Credential=[^/,\s]{1,128}/([^/,\s]*)/([^/,\s]*)/([^/,\s]*)/([^/,\s]*)"
    rb" *, *SignedHeaders=([^,\s]+) *, *Signature=((?:[0-9a-fA-F]{2}){1,1024})"
)
_SESSION_DECODER: Final = StrictDecoder(wire.CreateSessionRequest)


class SessionRequest(NamedTuple):
    members: bytes
    proof: HeaderProof


def read_request(request: SignedRequest) -> tuple[str, bytes]:
    """Returns the operation's name, and the request as the wire type's JSON. Raises KmsError."""
    title, in_path = _FIXED.get((request.method, request.path)), {}
    if title is None:
        _, path, *rest = request.path.split(b"/")
        noun, verb = _NOUNS.get(path), _VERBS.get((request.method, *rest[1:]))
        if noun is None or verb is None or not rest:
            raise UnknownOperationException("This operation is not known, or not offered here.")
        title, in_path = verb + noun, {f"{noun}Id": rest[0].decode()}
    return f"{SERVICE.decode()}:{title}", _members(request, in_path)


def read_session_request(request: SignedRequest, verifier: Verifier[Any]) -> tuple[str, SessionRequest]:
    """Reads CreateSession, whose signature the handler verifies. Raises KmsError."""
    found = _AUTHORIZATION.fullmatch(request.headers.get(b"authorization", b""))
    if found is None or b"x-amz-x509" not in request.headers:
        raise IncompleteSignatureException(
            "CreateSession needs a certificate in X-Amz-X509, and a signature with AWS4-X509-RSA-SHA256 or "
            "AWS4-X509-ECDSA-SHA256."
        )
    algorithm, day, region, service, terminator, names, signature = found.groups()
    signed_at, signed = verifier.read_asymmetric(request, algorithm, (day, region, service, terminator), names)
    chain = [one for one in request.headers.get(b"x-amz-x509-chain", b"").split(b",") if one.strip()]
    if len(chain) > wire.INTERMEDIATES_MAX:
        raise ValidationException(f"A chain has at most {wire.INTERMEDIATES_MAX} intermediates")
    proof = HeaderProof(
        certificate=_certificate(request.headers[b"x-amz-x509"]),
        intermediates=tuple(map(_certificate, chain)),
        signed_at=signed_at,
        signature=bytes.fromhex(signature.decode()),
        string_to_sign=signed,
    )
    return CREATE_SESSION, SessionRequest(_members(request, {}), proof)


def decode_session_request(content: SessionRequest) -> wire.CreateSessionRequest:
    return replace(_SESSION_DECODER.from_json(content.members), certificate_proof=content.proof)


def _certificate(encoded: bytes) -> bytes:
    try:
        der = b64decode(encoded.strip(), validate=True)
    except ValueError:
        raise ValidationException("A certificate in the headers isn't Base64 of DER") from None
    if len(der) > wire.CERTIFICATE_BYTES_MAX:
        raise ValidationException(f"A certificate has at most {wire.CERTIFICATE_BYTES_MAX:,} bytes")
    return der


def _members(request: SignedRequest, in_path: dict[str, str]) -> bytes:
    """Merges the body, the query and the path. A member may be in several only with one value."""
    try:
        members = json.loads(request.body or b"{}", object_pairs_hook=_capitalised)
        query = _capitalised(parse_qsl(request.query.decode(), max_num_fields=_QUERY_FIELDS_MAX, errors="strict"))
        if not isinstance(members, dict):
            raise SerializationException(MALFORMED_TEXT)
        for name, text in (query | in_path).items():
            value = int(text) if name in _NUMBERS else text
            if members.setdefault(name, value) != value:
                raise SerializationException(DUPLICATE_TEXT)
        return json.dumps(members, allow_nan=False).encode()
    except ValueError, RecursionError:
        raise SerializationException(MALFORMED_TEXT) from None


def _capitalised(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = {name[:1].upper() + name[1:]: value for name, value in pairs}
    if len(members) < len(pairs):
        raise SerializationException(DUPLICATE_TEXT)
    return members


def encode_response(operation: str, response: msgspec.Struct) -> tuple[int, bytes]:
    members = _as_rest(msgspec.to_builtins(response))
    if operation == CREATE_SESSION:
        members = {"credentialSet": [members]}
    return 201 if operation.rpartition(":")[2] in _CREATED else 200, msgspec.json.encode(members)


def _as_rest(value: Any, name: str = "") -> Any:
    if isinstance(value, dict):
        return {key[:1].lower() + key[1:]: _as_rest(member, key) for key, member in value.items()}
    if isinstance(value, list | tuple):
        return [_as_rest(member) for member in value]
    return f"{datetime.fromtimestamp(value, UTC):%Y-%m-%dT%H:%M:%SZ}" if name in _TIMES else value


def encode_error(error: KmsError) -> tuple[int, bytes]:
    status = 403 if error.code == "AccessDeniedException" else error.status
    return status, msgspec.json.encode({"__type": error.code, "code": error.code, "message": error.message})
