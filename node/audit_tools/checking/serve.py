"""Answers what `aws cloudtrail validate-logs` asks, from a trail's files alone.

The AWS CLI asks CloudTrail for the trail and its public keys, and S3 for the files. It has one set of credentials for
both, and can't read folders. So this server is both services. It listens on loopback, changes nothing, and answers one
request after the other, each on a connection of its own.

Other users of the machine can connect too. So the access key id is random: who doesn't know it gets nothing. Signatures
would prove no more than that, and aren't checked.
"""

import hmac
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from heapq import merge
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import groupby, islice, takewhile
from typing import Final
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

import msgspec

from keycluster.node.audit.digests.cloudtrail_api import (
    TARGET_PREFIX,
    DescribeTrailsResponse,
    ListPublicKeysResponse,
    Trail,
    public_key_of,
    trail_of,
)
from keycluster.node.audit.digests.content import ALGORITHM_MEMBER, FOLDERS, SIGNATURE_MEMBER, TrailPlace
from keycluster.node.audit.record import DESCRIBE_TRAILS, LIST_PUBLIC_KEYS
from keycluster.node.audit_tools.checking.digest_files import (
    FILE_BYTES_MAX,
    FileDamaged,
    decode_digest,
    name_in_trail,
    unpack,
)
from keycluster.node.audit_tools.reading.sources import DIGESTS, ROOT, Source, SourceFailed, Span, spans_of

HOST: Final = "127.0.0.1"
IDLE_S: Final = 10.0
"""A client that is silent for so long loses its connection, because others wait."""
BODY_BYTES_MAX: Final = 65_536
KEYS_PER_PAGE: Final = 1_000
"""As in S3."""

UNREADABLE: Final = "ServiceUnavailable"
"""S3's code for what may pass. The AWS CLI tries again a few times, and then prints our message."""

SIGNED_WITH: Final = (SIGNATURE_MEMBER, ALGORITHM_MEMBER)

_WORD: Final = re.compile(r"[0-9A-Za-z]+", re.ASCII)
_DIGEST: Final = re.compile(r"AWSLogs/([0-9]{12})/CloudTrail-Digest/([a-z0-9-]+)/.+\.json\.gz")
_CREDENTIAL: Final = re.compile(r"Credential=([^/,\s]+)/")
_XML: Final = '<?xml version="1.0" encoding="UTF-8"?>\n'


class TrailServer(HTTPServer):
    """Serves a trail. What is there is looked up for each request, so a region may go on writing it."""

    def __init__(
        self, sources: Sequence[Source], *, public_keys: Iterable[bytes], access_key_id: str, port: int
    ) -> None:
        """`public_keys`: PKCS #1, DER."""
        self._sources = sources
        self.public_keys = tuple(public_keys)
        self.access_key_id = access_key_id
        super().__init__((HOST, port), _Handler)

    def trails(self) -> Iterator[Trail]:
        """One for each account and region that has digests. Raises OSError."""
        newest: dict[tuple[str, ...], str] = {}
        for source in self._sources:
            for name in source.names(spans_of(source, DIGESTS)):
                if found := _DIGEST.fullmatch(name):
                    newest[found.groups()] = max(name, newest.get(found.groups(), ""))
        for (account, region), name in sorted(newest.items()):
            yield trail_of(region, account, self._place_in(name))

    def _place_in(self, name: str) -> TrailPlace:
        """The bucket and prefix that a digest says it is in: validate-logs wants to find it there."""
        try:
            digest = decode_digest(unpack(self.read(name)[0]))
        except FileDamaged:
            return FOLDERS
        return TrailPlace(digest.digest_s3_bucket, digest.digest_s3_object.removesuffix(name))

    def names(self, prefix: str, after: str) -> Iterator[str]:
        """All names of files that begin with `prefix` and come after `after`, in order. Raises OSError."""
        if not _is_inside(prefix):
            return iter(())
        folder = prefix[: prefix.rfind("/") + 1]
        span = Span(folder, after=max(after, prefix[:-1]))
        found = (name for name, _ in groupby(merge(*(source.names([span]) for source in self._sources))))
        return takewhile(lambda name: name.startswith(prefix), (name for name in found if name >= prefix))

    def read(self, name: str) -> tuple[bytes, Mapping[str, str]]:
        """A file and its metadata. Raises OSError, FileNotFoundError if nobody has it."""
        for source in self._sources if _is_inside(name) else ():
            with suppress(FileNotFoundError):
                return source.read(name, FILE_BYTES_MAX), source.metadata(name)
        raise FileNotFoundError(name)


def _reason(error: Exception) -> str:
    return (error.strerror or str(error)) if isinstance(error, OSError) else str(error)


def _is_inside(name: str) -> bool:
    """Whether this can be a name in the trail. Others could lead out of a folder."""
    return name.startswith(ROOT) and name.isprintable() and not {".", ".."} & set(name.split("/"))


class _Handler(BaseHTTPRequestHandler):
    """One request. The base class speaks HTTP/1.0 and closes the connection after the answer."""

    server: TrailServer
    timeout = IDLE_S

    def do_POST(self) -> None:
        """CloudTrail."""
        try:
            self._answer_cloudtrail()
        except ConnectionError:  # The client has gone.
            return
        except (OSError, SourceFailed) as error:
            self._answer_json(HTTPStatus.SERVICE_UNAVAILABLE, {"__type": UNREADABLE, "message": _reason(error)})

    def do_GET(self) -> None:
        """S3."""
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
        """Whatever the bucket, its content is the trail: a digest names the bucket that it was delivered to."""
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
        # No others: what stands in a file could be anything, line ends included.
        metadata = {
            f"x-amz-meta-{member}": known[member] for member in SIGNED_WITH if _WORD.fullmatch(known.get(member, ""))
        }
        self._answer(HTTPStatus.OK, content, "application/octet-stream", metadata)

    def _list_objects(self, prefix: str, marker: str) -> None:
        """The names that begin with `prefix` and come after `marker`. Both may begin with the bucket's prefix."""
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

    def log_message(self, format: str, *args: object) -> None:
        """Says nothing: an auditor reads what the AWS CLI prints."""
