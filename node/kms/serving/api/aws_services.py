"""The AWS services that are partly served here, and the protocol that SDKs use for each.

| service | requests | responses |
| --- | --- | --- |
| KMS, parts of CloudTrail and of the tagging API | `X-Amz-Target` names the operation; the body is JSON | JSON |
| the same | the path names the operation; the body is CBOR (`cbor_protocol.py`) | CBOR |
| IAM, STS | a form, in the body or the URL, that includes the operation's name (`query_protocol.py`) | XML |
| IAM Roles Anywhere | the method and the path name the operation; the body is JSON (`rest_protocol.py`) | JSON |

The service is determined from the request's head, so an error has the right format even if the body was never read.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, Protocol, override

from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import (
    IncompleteSignatureException,
    KmsError,
    KMSInternalException,
    MissingAuthenticationTokenException,
    SerializationException,
    UnknownOperationException,
)
from keycluster.node.common.http import CONTENT_TYPE, encode_error, encode_response
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.digests import cloudtrail_api
from keycluster.node.kms.serving.api import cbor_protocol, query_responses, rest_protocol
from keycluster.node.kms.serving.api.dispatch import NOT_OFFERED_TEXT, NOT_SERVING_TEXT, Dispatch
from keycluster.node.kms.serving.api.query_protocol import form_of, read_form
from keycluster.node.kms.serving.api.route import Route
from keycluster.node.kms.serving.api.sigv4 import SERVICE, SignedRequest, Verifier, has_signature_in_url
from keycluster.node.kms.serving.caches.credential import Credential

TARGET_PREFIX: Final = b"TrentService."
TAGGING_PREFIX: Final = b"ResourceGroupsTaggingAPI_20170126."
TAGGING: Final = b"tagging"
FORM: Final = b"application/x-www-form-urlencoded"
NAMESPACES: Final = {
    Service.IAM: "https://iam.amazonaws.com/doc/2010-05-08/",
    Service.STS: "https://sts.amazonaws.com/doc/2011-06-15/",
}
"""Each service's XML namespace. It ends with the API version, which requests must name."""

_IAM_SCOPE: Final = re.compile(rb"Credential=[^,\s]*/iam/aws4_request")
_SIGNED_FOR: Final = re.compile(rb"/([a-z0-9-]{1,64})/aws4_request")
_OFFERED: Final = (SERVICE, b"iam", b"sts", cloudtrail_api.SERVICE, TAGGING, rest_protocol.SERVICE)
_REST_XML: Final = (b"s3", b"route53", b"cloudfront")
"""The services whose clients send no form, but read only XML errors."""
_ACTION_IN_URL: Final = re.compile(rb"[?&]Action=")
_MAY_BE_PRESIGNED: Final = b"Action=GetCallerIdentity"
"""Whoever holds a presigned URL can send it again and again. For other operations that would repeat a write, or return
credentials."""

Headers = Mapping[bytes, bytes]


class AwsService(Protocol):
    """Decodes the requests and encodes the responses of one AWS service."""

    verifier: Verifier[Credential]
    routes: Mapping[str, Route]
    """The service's routes, keyed by the operation names that `read` returns."""
    content_type: bytes
    header_lines: bytes
    """Further headers of every response."""
    methods: tuple[bytes, ...]
    """The HTTP methods that the service's protocol uses."""

    paths: re.Pattern[bytes] | None
    """The paths that it uses besides `/`."""

    def is_presigned(self, request: SignedRequest) -> bool:
        """Whether the signature must be taken from the URL instead of a header."""
        ...

    def read(self, request: SignedRequest) -> tuple[str, Any]:
        """Returns the operation's name and the input for its route to decode. Raises KmsError."""
        ...

    def read_unsigned(self, request: SignedRequest) -> tuple[str, Any] | None:
        """Like `read`, for an operation that needs no signature. Returns None if the signature has to be verified."""
        ...

    def unavailable(self, request: SignedRequest) -> KmsError:
        """Returns the error to send if this node's state may be too stale to verify the request's signature."""
        ...

    def encode(self, answer: CallResult, request_id: str) -> tuple[int, bytes]:
        """Returns the HTTP status and body of a response."""
        ...


class JsonService:
    """A service that speaks AWS JSON 1.1."""

    content_type = CONTENT_TYPE
    header_lines = b""
    methods: tuple[bytes, ...] = (b"POST",)
    paths: re.Pattern[bytes] | None = None

    def __init__(self, target_prefix: bytes, routes: Mapping[str, Route], verifier: Verifier[Credential]) -> None:
        self.routes = routes
        self.verifier = verifier
        self._target_prefix = target_prefix

    def read(self, request: SignedRequest) -> tuple[str, Any]:
        if (name := self._operation(request)) is None:
            raise UnknownOperationException(NOT_OFFERED_TEXT)
        return name, request.body

    def is_presigned(self, request: SignedRequest) -> bool:
        return False

    def read_unsigned(self, request: SignedRequest) -> None:
        return None

    def unavailable(self, request: SignedRequest) -> KmsError:
        route = self.routes.get(self._operation(request) or "")
        return KMSInternalException(NOT_SERVING_TEXT) if route is None else route.unavailable(NOT_SERVING_TEXT)

    def _operation(self, request: SignedRequest) -> str | None:
        """Returns None if the request names another service."""
        target, prefix = request.headers.get(b"x-amz-target", b""), self._target_prefix
        return target.removeprefix(prefix).decode("ascii", "replace") if target.startswith(prefix) else None

    def encode(self, answer: CallResult, request_id: str) -> tuple[int, bytes]:
        if answer.response is not None:
            return 200, encode_response(answer.response)
        error = answer.error or KMSInternalException("")
        return error.status, encode_error(error)


class CborService(JsonService):
    """The operations of a `JsonService`, in Smithy's RPC v2 CBOR protocol."""

    content_type = cbor_protocol.CONTENT_TYPE
    header_lines = cbor_protocol.HEADER_LINE
    paths: re.Pattern[bytes] | None = cbor_protocol.PATH

    def __init__(self, service: JsonService, namespace: str) -> None:
        super().__init__(service._target_prefix, service.routes, service.verifier)
        self.name = self._target_prefix.split(b".")[-2]
        self._namespace = namespace

    @override
    def read(self, request: SignedRequest) -> tuple[str, Any]:
        name, body = super().read(request)
        return name, cbor_protocol.request_as_json(body)

    @override
    def _operation(self, request: SignedRequest) -> str | None:
        found = cbor_protocol.PATH.fullmatch(request.path)
        return found["operation"].decode() if found and found["service"] == self.name else None

    @override
    def encode(self, answer: CallResult, request_id: str) -> tuple[int, bytes]:
        if answer.response is not None:
            return 200, cbor_protocol.encode_response(answer.response)
        error = answer.error or KMSInternalException("")
        return error.status, cbor_protocol.encode_error(error, self._namespace)


class QueryService:
    """IAM or STS, which speak the query protocol."""

    content_type = query_responses.CONTENT_TYPE
    header_lines = b""
    methods: tuple[bytes, ...] = (b"POST", b"GET")
    paths: re.Pattern[bytes] | None = None

    def __init__(
        self, service: Service, routes: Mapping[str, Route], verifier: Verifier[Credential], *, unsigned_bytes_max: int
    ) -> None:
        self.routes = routes
        self.verifier = verifier
        self._service = service
        self._namespace = NAMESPACES[service]
        self._version = self._namespace.split("/")[-2]
        self._unsigned_bytes_max = unsigned_bytes_max

    def read(self, request: SignedRequest) -> tuple[str, Any]:
        action, members = read_form(form_of(request.query, request.body), version=self._version)
        return f"{self._service}:{action}", members

    def is_presigned(self, request: SignedRequest) -> bool:
        return b"authorization" not in request.headers and has_signature_in_url(request)

    def read_unsigned(self, request: SignedRequest) -> tuple[str, Any] | None:
        if b"authorization" in request.headers:
            return None
        if self.is_presigned(request):
            if _MAY_BE_PRESIGNED not in request.query.split(b"&"):
                raise IncompleteSignatureException("Only GetCallerIdentity can be presigned: sign with the header.")
            return None
        if len(request.query) + len(request.body) > self._unsigned_bytes_max:
            raise SerializationException("The form is too long")
        name, members = self.read(request)
        operation = OPERATIONS.get(name)
        if operation is None or operation.is_signed:
            raise MissingAuthenticationTokenException("Missing Authentication Token")
        return name, members

    def unavailable(self, request: SignedRequest) -> KmsError:
        return KMSInternalException(NOT_SERVING_TEXT)

    def encode(self, answer: CallResult, request_id: str) -> tuple[int, bytes]:
        if answer.response is not None:
            title = answer.operation.rpartition(":")[2]
            content = query_responses.encode_response(
                title, answer.response, namespace=self._namespace, request_id=request_id
            )
            return 200, content
        error = answer.error or KMSInternalException("")
        return query_responses.encode_error(
            error,
            service=self._service,
            namespace=self._namespace,
            request_id=request_id,
            is_of_credentials=not answer.operation,
        )


class RestService:
    """IAM Roles Anywhere."""

    content_type = rest_protocol.CONTENT_TYPE
    header_lines = b""
    methods: tuple[bytes, ...] = rest_protocol.METHODS
    paths: re.Pattern[bytes] | None = rest_protocol.PATHS

    def __init__(self, routes: Mapping[str, Route], verifier: Verifier[Credential], *, unsigned_bytes_max: int) -> None:
        self.routes = routes
        self.verifier = verifier
        self._unsigned_bytes_max = unsigned_bytes_max

    def read(self, request: SignedRequest) -> tuple[str, Any]:
        return rest_protocol.read_request(request)

    def is_presigned(self, request: SignedRequest) -> bool:
        return False

    def read_unsigned(self, request: SignedRequest) -> tuple[str, Any] | None:
        if (request.method, request.path) != rest_protocol.SESSIONS:
            return None
        if len(request.body) > self._unsigned_bytes_max:
            raise SerializationException("The body is too long")
        return rest_protocol.read_session_request(request, self.verifier)

    def unavailable(self, request: SignedRequest) -> KmsError:
        return KMSInternalException(NOT_SERVING_TEXT)

    def encode(self, answer: CallResult, request_id: str) -> tuple[int, bytes]:
        if answer.response is not None:
            return rest_protocol.encode_response(answer.operation, answer.response)
        return rest_protocol.encode_error(answer.error or KMSInternalException(""))


class AwsServices:
    """The AWS services of one server. Selects the service for each request."""

    def __init__(self, dispatch: Dispatch, region: str, *, decoy: bytes, unsigned_bytes_max: int) -> None:
        def verifier(service: bytes) -> Verifier[Credential]:
            return Verifier(region, decoy=decoy, service=service)

        def query(service: Service) -> QueryService:
            routes = dispatch.query_routes[service]
            return QueryService(service, routes, verifier(service.encode()), unsigned_bytes_max=unsigned_bytes_max)

        self._kms = JsonService(TARGET_PREFIX, dispatch.aws_routes, verifier(SERVICE))
        self._cloudtrail = JsonService(
            cloudtrail_api.TARGET_PREFIX, dispatch.trail_routes, verifier(cloudtrail_api.SERVICE)
        )
        self._tagging = JsonService(TAGGING_PREFIX, dispatch.tagging_routes, verifier(TAGGING))
        self._in_cbor = (
            CborService(self._kms, "com.amazonaws.kms"),
            CborService(self._cloudtrail, "com.amazonaws.cloudtrail"),
            CborService(self._tagging, "com.amazonaws.resourcegroupstaggingapi"),
        )
        self._iam = query(Service.IAM)
        self._sts = query(Service.STS)
        roles_anywhere = RestService(
            dispatch.rest_routes, verifier(rest_protocol.SERVICE), unsigned_bytes_max=unsigned_bytes_max
        )
        self._by_signature: dict[bytes, AwsService] = {
            rest_protocol.SERVICE: roles_anywhere,
            **dict.fromkeys(_REST_XML, self._sts),
        }

    def of(self, headers: Headers, url: bytes = b"/") -> AwsService:
        """Returns the service that a request is for. The fallback is STS for forms and XML, and KMS otherwise."""
        target = headers.get(b"x-amz-target")
        if target is None:
            if cbor_protocol.HEADER in headers:
                return next((one for one in self._in_cbor if one.name + b"/operation/" in url), self._in_cbor[0])
            if headers.get(b"content-type", b"").lower().startswith(FORM) or _ACTION_IN_URL.search(url):
                return self._iam if _IAM_SCOPE.search(headers.get(b"authorization", b"")) else self._sts
            return self._by_signature.get(_signed_for(headers), self._kms)
        if target.startswith(TARGET_PREFIX):
            return self._kms
        if target.startswith(TAGGING_PREFIX):
            return self._tagging
        return self._cloudtrail if target.startswith(cloudtrail_api.TARGET_PREFIX) else self._kms


def missing_service(headers: Headers) -> KmsError | None:
    """Returns the error for a request to a service that isn't served here, or None for any other request."""
    service = _signed_for(headers)
    if not service or service in _OFFERED or headers.get(b"x-amz-target", b"").startswith(TARGET_PREFIX):
        return None
    return UnknownOperationException(
        f"The service '{service.decode()}' is not offered here. Keycluster serves {b', '.join(_OFFERED).decode()}."
    )


def _signed_for(headers: Headers) -> bytes:
    found = _SIGNED_FOR.search(headers.get(b"authorization", b""))
    return b"" if found is None else found[1]
