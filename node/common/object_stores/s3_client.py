"""Requests to S3 or an S3-compatible store, through `obstore` or, where that shows too little, through `urllib`.

All requests follow the same rules:

- They take the route that `s3_route.py` chooses from this process's variables.
- Calls block, so they run in their own threads. Each request has a deadline, and the caller has a second one, because
  name resolution may hang where no HTTP timeout applies.
- A transient failure is retried up to `RETRIES` times, within about two seconds. Longer outages are the caller's to
  wait out, or to report.
- If the store closes the connection, the request is repeated once on a new one. A store may close a kept connection at
  any moment, also just as a request is sent, and `obstore` doesn't retry a conditional put then.

Endpoint and credentials come only from AWS's environment variables. They are required: without credentials, `obstore`
would query a cloud's metadata service.
"""

import os
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from email.message import Message
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from http.client import HTTPException, responses
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import quote, urlencode
from urllib.request import HTTPHandler, OpenerDirector, Request, UnknownHandler

import trio
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import S3Store

from keycluster.cluster.environment import (
    Bucket,
    ObjectStoreFailed,
    ObjectStoreUnfit,
    ObjectTooLarge,
    Renewable,
    present,
)
from keycluster.host.dialling.signing import signed_headers
from keycluster.host.dialling.trust import load_authorities, trusting
from keycluster.host.files import read_file
from keycluster.host.text import read_text
from keycluster.node.common.object_stores.s3_route import choose_route

CONNECT_S_MAX: Final = 10.0
REQUEST_S_MAX: Final = 50.0
"""The timeout for a whole request and its response, so that a store that trickles bytes fails like one that hangs."""

GRACE_S: Final = 5.0
RETRIES: Final = 4
RETRY_S: Final = 0.1
RETRY_S_MAX: Final = 0.5
_BACKOFF: Final = {"init_backoff": timedelta(seconds=RETRY_S), "max_backoff": timedelta(seconds=RETRY_S_MAX), "base": 2}
RESPONSE_BYTES_MAX: Final = 8 << 20
"""The limit for `S3Client.get`. A listing of 1,000 versions has about 600 kB."""
_SYSTEM_CAS: Final = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt")
THREADS_MAX: Final = 16
"""The limit on a client's concurrent requests. It exceeds the callers' own concurrency, and is separate from the limit
on disk threads, since a hung request holds its thread for a long time."""

DENIED: Final = frozenset({"AccessDenied", "403 Forbidden"})
CLOSED_TEXT: Final = "the store closed the connection without a response"

_CODE = re.compile(r"<Code>(\w{1,100})</Code>")
_DELETE_CODE = re.compile(r'(?s)\bDeleteFailed \{.*\bcode: "(\w{1,100})"')
"""DeleteObjects reports an object's error in a response with status 200."""
_STATUS = re.compile(r"status code: (\d{3}[ \w]{0,50})")
_CERTIFICATE = re.compile(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w{1,50})")
_CERTIFICATE_FAULTS = {
    "UnknownIssuer": "is issued by an unknown CA: name that CA's file in AWS_CA_BUNDLE",
    "CaUsedAsEndEntity": "is marked as a CA's: give the store one with basicConstraints=CA:FALSE",
    "NotValidForName": "is for another host name",
    "Expired": "has expired",
    "NotValidYet": "isn't valid yet",
}
_CAUSES = tuple(
    (re.compile(pattern), text)
    for pattern, text in (
        (r"\bkind: Timeout\b", "the request timed out"),
        (r'"dns error"', "no connection: DNS doesn't resolve the endpoint's host name"),
        (r"\bInvalidMessage\(", "no connection: TLS: the endpoint doesn't speak TLS; it may need http://"),
        (r"\b(?:AlertReceived|PeerIncompatible)\(\s*(\w{1,50})", "no connection: TLS: the handshake failed ({})"),
        (r"\bTunnel\w+", "no connection: the proxy in HTTPS_PROXY refuses it"),
        (r'(?s)\bkind: Connect\b.*\bmessage: "([\w ]{1,80})"', "no connection: {}"),
        (r"\bkind: Connect\b", "no connection"),
        (r"\bBareRedirect\b", "the bucket is in another region than AWS_REGION says"),
        (r"\bParse\(\s*Version", "the endpoint doesn't speak plain HTTP; it may need https://"),
        (r"\b(?:IncompleteMessage|ConnectionReset|BrokenPipe)\b", CLOSED_TEXT),
    )
)
"""Patterns for the debug text of `obstore`'s errors, which have no structured form. The first match wins."""
REASON_CHARS_MAX: Final = 200

_ENDPOINT = re.compile(r"https?://[A-Za-z0-9.:\[\]_-]+(?:/[!-~]*)?", re.ASCII)
_VALUE = re.compile(r"[!-~]+", re.ASCII)


class RequestRefused(ObjectStoreFailed):
    """The store responded with an error."""

    def __init__(self, reason: str, status: int) -> None:
        super().__init__(reason)
        self.status = status
        self.is_denied = reason in DENIED
        self.is_throttled = status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
        self.is_transient = status == HTTPStatus.REQUEST_TIMEOUT or status >= HTTPStatus.TOO_MANY_REQUESTS


class S3Client:
    """Sends requests to one bucket, with the variables that are current at that moment."""

    def __init__(self, bucket: Bucket, variables: Renewable[Mapping[str, str]], *, request_s_max: float) -> None:
        """Doesn't connect yet. Fixed `variables` that are unusable raise `ObjectStoreUnfit`.

        Renewable ones may still be corrected, so they only make requests fail. Each new mapping gets new connections.
        """
        self._bucket = bucket
        self._request_s_max = request_s_max
        # A function, so that no repr shows the credentials.
        self._variables: Callable[[], Mapping[str, str]] = lambda: present(variables)
        self._limiter = trio.CapacityLimiter(THREADS_MAX)
        self._opened: tuple[Mapping[str, str], Any] | None = None
        self._opener: tuple[Mapping[str, str], OpenerDirector] | None = None
        if not callable(variables):
            self._store()

    async def run[T](self, work: Callable[[], T], *, requests: int = 1) -> T:
        """Runs `work`, which makes this many large requests, in a thread. Raises `ObjectStoreFailed`.

        A cancelled caller returns immediately, but the request may still complete.
        """
        # The last retry may begin just before a request's time is up.
        seconds = 2 * requests * self._request_s_max + GRACE_S
        try:
            with trio.move_on_after(seconds):
                return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._limiter)
        except FileNotFoundError as error:  # There is no such bucket, or `work` needs the object.
            raise ObjectStoreFailed(reason_of(error)) from None
        except ObjectStoreUnfit as error:
            raise ObjectStoreFailed(str(error)) from None
        raise ObjectStoreFailed(f"no response within {seconds:.0f} s")

    def request[T](self, call: Callable[..., T], *arguments: object, **options: object) -> T:
        """Calls a function whose first argument is an `obstore` client. Use it within `run`. Raises as `ask` does."""
        try:
            return ask(partial(call, self._store(), *arguments, **options))
        except ObjectStoreFailed as failure:
            if str(failure) != CLOSED_TEXT:
                raise
        self.reconnect()
        return ask(partial(call, self._store(), *arguments, **options))

    def get(self, method: Literal["GET", "HEAD"], name: str, query: Mapping[str, str]) -> tuple[Message, bytes]:
        """Returns the headers and the body for an object or, without a name, for the bucket. Use it within `run`.

        `obstore` hides the encryption headers, and can't list versions. Raises `ObjectStoreFailed`.
        """
        for retry in range(RETRIES):
            try:
                return self._get_once(method, name, query)
            except ObjectStoreFailed as failure:
                if isinstance(failure, RequestRefused) and not failure.is_transient:
                    raise
            time.sleep(min(RETRY_S * 2**retry, RETRY_S_MAX))
        return self._get_once(method, name, query)

    def _get_once(self, method: str, name: str, query: Mapping[str, str]) -> tuple[Message, bytes]:
        variables, opener = self._variables(), self._opener
        request = _signed_request(self._bucket, variables, method, name, query)
        try:
            if opener is None or opener[0] is not variables:
                opener = self._opener = variables, _open_http(self._bucket, variables)
            with opener[1].open(request, timeout=self._request_s_max / RETRIES) as response:
                body = response.read(RESPONSE_BYTES_MAX)
        except (OSError, HTTPException, ValueError) as error:
            raise ObjectStoreFailed(f"no connection: {getattr(error, 'reason', type(error).__name__)}") from None
        if response.status != HTTPStatus.OK:
            code = _CODE.search(body.decode(errors="replace"))
            raise RequestRefused(
                code[1] if code else f"{response.status} {responses.get(response.status)}", response.status
            )
        return response.headers, body

    def reconnect(self) -> None:
        """Drops all kept connections."""
        self._opened = None

    def _store(self) -> Any:
        variables, opened = self._variables(), self._opened
        if opened is None or opened[0] is not variables:
            opened = self._opened = variables, _open_store(self._bucket, variables, self._request_s_max)
        return opened[1]


def _settings(bucket: Bucket, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the values of AWS's environment variables under `obstore`'s names. Raises `ObjectStoreUnfit`."""
    config = {}
    for option, names, default in (
        ("access_key_id", ("AWS_ACCESS_KEY_ID",), None),
        ("secret_access_key", ("AWS_SECRET_ACCESS_KEY",), None),
        ("token", ("AWS_SESSION_TOKEN",), ""),
        ("region", ("AWS_REGION", "AWS_DEFAULT_REGION"), "us-east-1"),
        ("endpoint", ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"), ""),
    ):
        name = next((name for name in names if environment.get(name)), names[0])
        value = environment.get(name) or default
        if value is None:
            raise ObjectStoreUnfit(f"{bucket} needs {name} in the environment")
        if value and not (_ENDPOINT if option == "endpoint" else _VALUE).fullmatch(value):
            raise ObjectStoreUnfit(f"{bucket}: the environment variable {name} has an invalid value")
        if value:
            config[option] = value
    return config


def _signed_request(
    bucket: Bucket, environment: Mapping[str, str], method: str, name: str, query: Mapping[str, str]
) -> Request:
    config = _settings(bucket, environment)
    region, access_key = config["region"], (config["access_key_id"], config["secret_access_key"])
    route = choose_route(bucket, config.get("endpoint"), region, os.environ)
    path = "/".join(filter(None, ("" if route.is_virtual_hosted else bucket.name, name and bucket.below(name).prefix)))
    url = f"{route.endpoint}/{quote(path)}?{urlencode(sorted(query.items()), quote_via=quote)}".removesuffix("?")
    headers = {"x-amz-content-sha256": sha256().hexdigest()}
    if "token" in config:
        headers["x-amz-security-token"] = config["token"]
    headers = signed_headers(
        method, url, headers, b"", service="s3", region=region, access_key=access_key, now=time.time()
    )
    request = Request(url, headers=headers, method=method)  # noqa: S310  # `_ENDPOINT` allows only HTTP and HTTPS.
    route.apply_to(request)
    return request


def _open_http(bucket: Bucket, environment: Mapping[str, str]) -> OpenerDirector:
    """Creates a client that trusts the CAs that `obstore` does, and follows no redirect."""
    context, opener = trusting(), OpenerDirector()
    # A Python that isn't the distribution's has a list of its own, which lacks the company's CAs.
    for path in filter(os.path.exists, _SYSTEM_CAS):
        context.load_verify_locations(path)  # `cadata` would hold the GIL, and so the event loop, for 50 ms.
    for directory in filter(None, os.environ.get("SSL_CERT_DIR", "").split(os.pathsep)):
        for file in filter(os.path.isfile, Path(directory).glob("*")):  # OpenSSL finds only those with hashed names.
            with suppress(OSError):
                context.load_verify_locations(file)
    if bundle := environment.get("AWS_CA_BUNDLE"):
        load_authorities(context, bundle)
    config = _settings(bucket, environment)
    route = choose_route(bucket, config.get("endpoint"), config["region"], os.environ)
    for handler in (HTTPHandler(), route.https_handler(context), UnknownHandler()):
        opener.add_handler(handler)
    return opener


def _open_store(bucket: Bucket, environment: Mapping[str, str], request_s_max: float) -> Any:
    """Creates an `obstore` client from AWS's environment variables, without connecting. Raises `ObjectStoreUnfit`."""
    config = _settings(bucket, environment) | {"checksum_algorithm": "SHA256"}  # Object Lock requires a checksum.
    route = choose_route(bucket, config.get("endpoint"), config["region"], os.environ)
    client_options: dict[str, Any] = {
        **route.obstore_options(),
        "allow_http": route.endpoint.startswith("http://"),
        "connect_timeout": timedelta(seconds=min(CONNECT_S_MAX, request_s_max)),
        "timeout": timedelta(seconds=request_s_max),
    }
    config["aws_endpoint_url_s3"] = route.endpoint  # Otherwise this process's variable would take precedence.
    config["virtual_hosted_style_request"] = str(route.is_virtual_hosted).lower()
    retry_config = {"max_retries": RETRIES, "retry_timeout": timedelta(seconds=request_s_max), "backoff": _BACKOFF}
    # Not in `config`, to which `obstore` would add this process's AWS_SESSION_TOKEN, although it is another key's.
    credentials = {name: config.pop(name, None) for name in ("access_key_id", "secret_access_key", "token")}
    try:
        if authorities := environment.get("AWS_CA_BUNDLE"):
            client_options["root_certificate"] = read_text(read_file(authorities)).encode()
        return S3Store(
            bucket.name,
            prefix=bucket.prefix or None,
            config=config,
            credential_provider=lambda: credentials | {"expires_at": None},
            client_options=client_options,
            retry_config=retry_config,
        )
    except OSError as error:
        raise ObjectStoreUnfit(f"{bucket}: AWS_CA_BUNDLE: {error.strerror}: {error.filename}") from None
    except BaseError, ValueError:
        raise ObjectStoreUnfit(f"{bucket}: AWS_CA_BUNDLE is not a file of PEM certificates") from None


def ask[T](request: Callable[[], T]) -> T:
    """Runs an `obstore` call. Raises `AlreadyExistsError`, `FileNotFoundError` or `ObjectStoreFailed`."""
    try:
        return request()
    except AlreadyExistsError, FileNotFoundError, ObjectStoreFailed, ObjectTooLarge:
        raise
    except BaseException as error:  # noqa: BLE001  # A Rust panic is not an Exception, and must not crash the node.
        if found := _STATUS.search(str(error)):
            raise RequestRefused(reason_of(error), int(found[1][:3])) from None
        raise ObjectStoreFailed(reason_of(error)) from None


def reason_of(error: BaseException) -> str:
    """Extracts S3's error code, the HTTP status or the network error. The full message has URLs and response bodies."""
    text = str(error)
    if found := _CODE.search(text) or _DELETE_CODE.search(text):
        return found[1]
    if found := _STATUS.search(text):
        return found[1]
    if found := _CERTIFICATE.search(text):
        fault = _CERTIFICATE_FAULTS.get(found[1].removesuffix("Context"), f"is invalid ({found[1]})")
        return f"no connection: TLS: the store's certificate {fault}"
    for pattern, cause in _CAUSES:
        if found := pattern.search(text):
            return cause.format(*found.groups())
    return text.partition("\n")[0][:REASON_CHARS_MAX]
