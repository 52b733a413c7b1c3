"""A local server that lets `aws cloudtrail validate-logs` verify a trail from its files alone.

The AWS CLI gets the trail and its public keys from CloudTrail, and the files from S3. It uses one set of credentials
for both, and can't read directories, so this server emulates both services. It listens on loopback, is read-only, and
handles one request at a time, each on its own connection.

Other users of the machine can connect too, so the access key id is random and acts as a bearer secret. Request
signatures would prove nothing more, and aren't checked.
"""

import hmac
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from heapq import merge
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import groupby, islice, takewhile
from typing import Final, override
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

import msgspec

from keycluster.node.kms.audit.digests.cloudtrail_api import (
    TARGET_PREFIX,
    DescribeTrailsResponse,
    ListPublicKeysResponse,
    Trail,
    public_key_of,
    trail_of,
)
from keycluster.node.kms.audit.digests.content import ALGORITHM_MEMBER, FOLDERS, SIGNATURE_MEMBER, TrailPlace
from keycluster.node.kms.audit.record import DESCRIBE_TRAILS, LIST_PUBLIC_KEYS
from keycluster.trail.checking.digest_files import (
    FILE_BYTES_MAX,
    FileDamaged,
    decode_digest,
    name_in_trail,
    unpack,
)
from keycluster.trail.reading.sources import DIGESTS, ROOT, Source, SourceFailed, Span, spans_of

HOST: Final = "127.0.0.1"
IDLE_S: Final = 10.0
"""Idle timeout. It is short because other clients wait meanwhile."""
BODY_BYTES_MAX: Final = 65_536
KEYS_PER_PAGE: Final = 1_000
"""The same page size as S3."""

UNREADABLE: Final = "ServiceUnavailable"
"""S3's code for a transient error. The AWS CLI retries a few times, and then prints our message."""

SIGNED_WITH: Final = (SIGNATURE_MEMBER, ALGORITHM_MEMBER)

_WORD: Final = re.compile(r"[0-9A-Za-z]+", re.ASCII)
_DIGEST: Final = re.compile(r"AWSLogs/([0-9]{12})/CloudTrail-Digest/([a-z0-9-]+)/.+\.json\.gz")
_CREDENTIAL: Final = re.compile(r"Credential=([^/,\s]+)/")
_XML: Final = '<?xml version="1.0" encoding="UTF-8"?>\n'


class TrailServer(HTTPServer):
    """Serves a trail. Files are looked up for each request, so a region may keep writing to it."""

    def __init__(
        self, sources: Sequence[Source], *, public_keys: Iterable[bytes], access_key_id: str, port: int
    ) -> None:
        """`public_keys`: PKCS #1, DER."""
        self._sources = sources
        self.public_keys = tuple(public_keys)
        self.access_key_id = access_key_id
        super().__init__((HOST, port), _Handler)

    def trails(self) -> Iterator[Trail]:
        """Yields a trail for each account and region that has digests. Raises OSError."""
        newest: dict[tuple[str, ...], str] = {}
        for source in self._sources:
            for name in source.names(spans_of(source, DIGESTS)):
                if found := _DIGEST.fullmatch(name):
                    newest[found.groups()] = max(name, newest.get(found.groups(), ""))
        for (account, region), name in sorted(newest.items()):
            yield trail_of(region, account, self._place_in(name))

    def _place_in(self, name: str) -> TrailPlace:
        """Returns the bucket and prefix that a digest states, which is where validate-logs expects to find it."""
        try:
            digest = decode_digest(unpack(self.read(name)[0]))
        except FileDamaged:
            return FOLDERS
        return TrailPlace(digest.digest_s3_bucket, digest.digest_s3_object.removesuffix(name))

    def names(self, prefix: str, after: str) -> Iterator[str]:
        """Returns, in order, the file names that begin with `prefix` and sort after `after`. Raises OSError."""
        if not _is_inside(prefix):
            return iter(())
        folder = prefix[: prefix.rfind("/") + 1]
        span = Span(folder, after=max(after, prefix[:-1]))
        found = (name for name, _ in groupby(merge(*(source.names([span]) for source in self._sources))))
        return takewhile(lambda name: name.startswith(prefix), (name for name in found if name >= prefix))

    def read(self, name: str) -> tuple[bytes, Mapping[str, str]]:
        """Returns a file's content and metadata. Raises OSError, or FileNotFoundError if no source has it."""
        for source in self._sources if _is_inside(name) else ():
            with suppress(FileNotFoundError):
                return source.read(name, FILE_BYTES_MAX), source.metadata(name)
        raise FileNotFoundError(name)


def _reason(error: Exception) -> str:
    return (error.strerror or str(error)) if isinstance(error, OSError) else str(error)


def _is_inside(name: str) -> bool:
    """Whether this is a valid name within the trail. Guards against path traversal."""
    return name.startswith(ROOT) and name.isprintable() and not {".", ".."} & set(name.split("/"))


class _Handler(BaseHTTPRequestHandler):
    """Handles one request. The base class uses HTTP/1.0, and closes the connection after the response."""

    server: TrailServer
    timeout = IDLE_S

    def do_POST(self) -> None:
        """Handles a CloudTrail request."""
        try:
            self._answer_cloudtrail()
        except ConnectionError:  # The client has disconnected.
            return
        except (OSError, SourceFailed) as error:
            self._answer_json(HTTPStatus.SERVICE_UNAVAILABLE, {"__type": UNREADABLE, "message": _reason(error)})

    def do_GET(self) -> None:
        """Handles an S3 request."""
        try:
            self._answer_s3()
        except ConnectionError:
            return
        except (OSError, SourceFailed) as error:
            self._answer_error(HTTPStatus.SERVICE_UNAVAILABLE, UNREADABLE, _reason(error))

    def _answer_cloudtrail(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
            self._answer_json(HTTPStatus.BAD_REQUEST, {"__type": "SerializationException"})
            return
        self.rfile.read(int(length))
        target = self.headers.get("X-Amz-Target", "")
        if not self._is_known():
            self._answer_json(HTTPStatus.BAD_REQUEST, {"__type": "UnrecognizedClientException"})
        elif target == TARGET_PREFIX.decode() + DESCRIBE_TRAILS:
            self._answer_json(HTTPStatus.OK, DescribeTrailsResponse(tuple(self.server.trails())))
        elif target == TARGET_PREFIX.decode() + LIST_PUBLIC_KEYS:
            keys = ListPublicKeysResponse(tuple(map(public_key_of, self.server.public_keys)))
            self._answer_json(HTTPStatus.OK, keys)
        else:
            self._answer_json(HTTPStatus.BAD_REQUEST, {"__type": "UnknownOperationException"})

    def _answer_s3(self) -> None:
        """Serves the trail under any bucket name, because a digest names the bucket that it was delivered to."""
        asked = urlsplit(self.path)
        _, _, key = asked.path.removeprefix("/").partition("/")
        query = {name: values[-1] for name, values in parse_qs(asked.query, keep_blank_values=True).items()}
        if not self._is_known():
            self._answer_error(HTTPStatus.FORBIDDEN, "InvalidAccessKeyId")
        elif key:
            self._get_object(unquote(key))
        elif "location" in query:
            self._answer_xml(HTTPStatus.OK, "<LocationConstraint/>")
        else:
            self._list_objects(query.get("prefix", ""), query.get("marker", ""))

    def _get_object(self, key: str) -> None:
        name = name_in_trail(key)
        try:
            content, known = self.server.read(name)
        except FileNotFoundError:
            self._answer_error(HTTPStatus.NOT_FOUND, "NoSuchKey")
            return
        # Only these, and only if alphanumeric: the file is untrusted, and could inject headers.
        metadata = {
            f"x-amz-meta-{member}": known[member] for member in SIGNED_WITH if _WORD.fullmatch(known.get(member, ""))
        }
        self._answer(HTTPStatus.OK, content, "application/octet-stream", metadata)

    def _list_objects(self, prefix: str, marker: str) -> None:
        """Lists the names that begin with `prefix` and sort after `marker`. Both may include the bucket's prefix."""
        name = name_in_trail(prefix)
        outer = prefix.removesuffix(name)
        page = list(islice(self.server.names(name, marker.removeprefix(outer)), KEYS_PER_PAGE))
        is_cut = len(page) == KEYS_PER_PAGE
        contents = "".join(f"<Contents><Key>{escape(outer + name)}</Key></Contents>" for name in page)
        self._answer_xml(
            HTTPStatus.OK,
            f"<ListBucketResult><IsTruncated>{str(is_cut).lower()}</IsTruncated>{contents}</ListBucketResult>",
        )

    def _is_known(self) -> bool:
        found = _CREDENTIAL.search(self.headers.get("Authorization", ""))
        return found is not None and hmac.compare_digest(found[1].encode(), self.server.access_key_id.encode())

    def _answer_json(self, status: HTTPStatus, body: object) -> None:
        self._answer(status, msgspec.json.encode(body), "application/x-amz-json-1.1", {})

    def _answer_error(self, status: HTTPStatus, code: str, message: str = "") -> None:
        text = escape(message or status.phrase)
        self._answer_xml(status, f"<Error><Code>{code}</Code><Message>{text}</Message></Error>")

    def _answer_xml(self, status: HTTPStatus, body: str) -> None:
        self._answer(status, f"{_XML}{body}".encode(), "application/xml", {})

    def _answer(self, status: HTTPStatus, content: bytes, kind: str, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Type": kind, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    @override
    def log_message(self, format: str, *args: object) -> None:
        """Suppresses the request log: the auditor reads the AWS CLI's output."""
