"""Requests to S3 or an S3-compatible store, through `obstore`.

Its calls block, so they run in their own threads. Each request has a deadline, and the caller has a second one, because
name resolution may hang where no HTTP timeout applies.

Endpoint and credentials come only from AWS's environment variables. They are required: without credentials, `obstore`
would query a cloud's metadata service.
"""

import re
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, TypeVar

import trio
from obstore.exceptions import AlreadyExistsError, BaseError
from obstore.store import S3Store

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectStoreUnfit
from keycluster.cluster.text import read_text

T = TypeVar("T")

CONNECT_S_MAX: Final = 10.0
REQUEST_S_MAX: Final = 50.0
"""The timeout for a whole request and its response, so that a store that trickles bytes fails like one that hangs."""

CLOSED_TEXT: Final = "the store closed the connection without a response"

_CODE = re.compile(r"<Code>(\w{1,100})</Code>")
_DELETE_CODE = re.compile(r'(?s)\bDeleteFailed \{.*\bcode: "(\w{1,100})"')
"""DeleteObjects reports an object's error in a response with status 200."""
_STATUS = re.compile(r"status code: (\d{3}[ \w]{0,50})")
_CERTIFICATE = re.compile(r"InvalidCertificate\(\s*(\w{1,50})")
_CERTIFICATE_FAULTS = {
    "UnknownIssuer": "is issued by an unknown CA: name that CA's file in AWS_CA_BUNDLE",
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


def open_store(bucket: Bucket, environment: Mapping[str, str], *, request_s_max: float, retries: int = 0) -> Any:
    """Creates an `obstore` client from AWS's environment variables, without connecting. Raises `ObjectStoreUnfit`."""
    config = {"checksum_algorithm": "SHA256"}  # S3 requires a checksum if the bucket uses Object Lock.
    for option, names, default in (
        ("access_key_id", ("AWS_ACCESS_KEY_ID",), None),
        ("secret_access_key", ("AWS_SECRET_ACCESS_KEY",), None),
        ("session_token", ("AWS_SESSION_TOKEN",), ""),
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
    client_options: dict[str, Any] = {
        "allow_http": config.get("endpoint", "").startswith("http://"),
        "connect_timeout": timedelta(seconds=min(CONNECT_S_MAX, request_s_max)),
        "timeout": timedelta(seconds=request_s_max),
    }
    retry_config = {"max_retries": retries, "retry_timeout": timedelta(seconds=request_s_max)}
    try:
        if authorities := environment.get("AWS_CA_BUNDLE"):
            client_options["root_certificate"] = read_text(Path(authorities).read_bytes()).encode()
        return S3Store(
            bucket.name,
            prefix=bucket.prefix or None,
            config=config,
            client_options=client_options,
            retry_config=retry_config,
        )
    except OSError as error:
        raise ObjectStoreUnfit(f"{bucket}: AWS_CA_BUNDLE: {error.strerror}: {error.filename}") from None
    except (BaseError, ValueError):
        raise ObjectStoreUnfit(f"{bucket}: AWS_CA_BUNDLE is not a file of PEM certificates") from None


async def run_in_thread(work: Callable[[], T], *, seconds: float, limiter: trio.CapacityLimiter) -> T:
    """Runs `work` in a thread. A cancelled caller returns immediately, but the request may still complete.

    Raises `ObjectStoreFailed` if it takes longer than `seconds`, including the wait for a thread.
    """
    with trio.move_on_after(seconds):
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=limiter)
    raise ObjectStoreFailed(f"no response within {seconds:.0f} s")


def ask(request: Callable[[], T]) -> T:
    """Runs an `obstore` call. Raises `AlreadyExistsError`, `FileNotFoundError` or `ObjectStoreFailed`."""
    try:
        return request()
    except (AlreadyExistsError, FileNotFoundError):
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
