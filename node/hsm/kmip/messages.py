"""KMIP requests and responses: a header followed by a batch of operations (KMIP 1.4, 6 and 7)."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed, value_of
from keycluster.node.hsm.kmip.spec import VERSIONS, ErrorContinuation, Operation, ResultReason, ResultStatus, Tag
from keycluster.node.hsm.kmip.ttlv import Item, Kind, date, encode, enumeration, integer, octets, structure, text

BATCH_ITEMS_MAX: Final = 64
"""Maximum operations per request. vSphere and storage arrays send up to four."""
CORRELATION_CHARS_MAX: Final = 256

Version = tuple[int, int]


@dataclass(frozen=True, slots=True)
class RequestItem:
    """One operation of a batch."""

    operation: int
    payload: Item
    batch_id: bytes | None = None
    """The Unique Batch Item ID, echoed in the response."""


@dataclass(frozen=True, slots=True)
class Request:
    version: Version
    items: tuple[RequestItem, ...]
    stops_at_errors: bool = True
    answer_bytes_max: int | None = None
    correlation: str | None = None


@dataclass(frozen=True, slots=True)
class Response:
    """The result of one operation."""

    payload: tuple[Item, ...] = ()
    refusal: KmipRefusal | None = None
    item: RequestItem | None = None
    """The operation that this responds to, or None if the request couldn't be parsed."""


def requested_version(message: Item) -> Version:
    """Returns the protocol version for the response: the request's if it is supported, otherwise the newest."""
    try:
        header = Fields(needed(Fields(message).one(Tag.REQUEST_HEADER), Tag.REQUEST_HEADER))
        version = read_version(needed(header.one(Tag.PROTOCOL_VERSION), Tag.PROTOCOL_VERSION))
    except KmipRefusal:
        return VERSIONS[0]
    return version if version in VERSIONS else VERSIONS[0]


def read_version(item: Item) -> Version:
    fields = Fields(item)
    major, minor = fields.integer(Tag.PROTOCOL_VERSION_MAJOR), fields.integer(Tag.PROTOCOL_VERSION_MINOR)
    fields.end()
    return needed(major, Tag.PROTOCOL_VERSION_MAJOR), needed(minor, Tag.PROTOCOL_VERSION_MINOR)


def write_version(version: Version) -> Item:
    major, minor = version
    return structure(
        Tag.PROTOCOL_VERSION, integer(Tag.PROTOCOL_VERSION_MAJOR, major), integer(Tag.PROTOCOL_VERSION_MINOR, minor)
    )


def read_request(message: Item) -> Request:
    """Parses a request. Raises `KmipRefusal` for errors that affect the whole message."""
    if message.tag != Tag.REQUEST_MESSAGE:
        raise KmipRefusal(ResultReason.INVALID_MESSAGE, "the message is not a request")
    fields = Fields(message)
    header = Fields(needed(fields.one(Tag.REQUEST_HEADER), Tag.REQUEST_HEADER))
    items = tuple(_read_item(item) for item in fields.all(Tag.BATCH_ITEM))
    fields.end()
    version = read_version(needed(header.one(Tag.PROTOCOL_VERSION), Tag.PROTOCOL_VERSION))
    _check_version(version, items)
    if header.integer(Tag.BATCH_COUNT) != len(items) or not items:
        raise KmipRefusal(ResultReason.INVALID_MESSAGE, "Batch Count doesn't match the number of operations")
    if len(items) > BATCH_ITEMS_MAX:
        raise KmipRefusal(ResultReason.INVALID_MESSAGE, f"a request can have at most {BATCH_ITEMS_MAX} operations")
    header.boolean(Tag.ASYNCHRONOUS_INDICATOR)  # Permits an asynchronous response, but doesn't require one (6.7).
    continuation = header.enumeration(Tag.BATCH_ERROR_CONTINUATION_OPTION, ErrorContinuation)
    if continuation is ErrorContinuation.UNDO and len(items) > 1:
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, "the Undo option isn't supported")
    # Other header fields are ignored: credentials (only the certificate counts), attestation and fields that can't be
    # rejected.
    return Request(
        version,
        items,
        stops_at_errors=continuation is not ErrorContinuation.CONTINUE,
        answer_bytes_max=header.integer(Tag.MAXIMUM_RESPONSE_SIZE),
        correlation=(header.text(Tag.CLIENT_CORRELATION_VALUE) or "")[:CORRELATION_CHARS_MAX] or None,
    )


def _read_item(item: Item) -> RequestItem:
    fields = Fields(item)
    operation = fields.one(Tag.OPERATION)
    batch_id = fields.octets(Tag.UNIQUE_BATCH_ITEM_ID)
    payload = fields.one(Tag.REQUEST_PAYLOAD)
    for extension in fields.all(Tag.MESSAGE_EXTENSION):
        if Fields(extension).boolean(Tag.CRITICALITY_INDICATOR):
            raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, "critical message extensions aren't supported")
    fields.end()
    number = value_of(needed(operation, Tag.OPERATION), Kind.ENUMERATION, int)
    return RequestItem(number, payload or structure(Tag.REQUEST_PAYLOAD), batch_id)


def _check_version(version: Version, items: Sequence[RequestItem]) -> None:
    """Rejects unsupported versions, except in Discover Versions requests."""
    if version not in VERSIONS and any(item.operation != Operation.DISCOVER_VERSIONS for item in items):
        major, minor = version
        raise KmipRefusal(ResultReason.INVALID_MESSAGE, f"KMIP {major}.{minor} isn't supported: use 1.0 to 1.4")


# Responses.


def write_answers(
    version: Version,
    answers: Sequence[Response],
    *,
    now_s: int,
    bytes_max: int | None = None,
    correlation: str | None = None,
) -> bytes:
    """Encodes a response message. If it exceeds `bytes_max`, returns a Response Too Large error instead."""
    header = structure(
        Tag.RESPONSE_HEADER,
        write_version(version),
        date(Tag.TIME_STAMP, now_s),
        text(Tag.CLIENT_CORRELATION_VALUE, correlation) if correlation and version >= (1, 4) else None,
        integer(Tag.BATCH_COUNT, len(answers)),
    )
    message = encode(structure(Tag.RESPONSE_MESSAGE, header, *(_write_answer(answer) for answer in answers)))
    if bytes_max is None or len(message) <= bytes_max:
        return message
    refusal = KmipRefusal(ResultReason.RESPONSE_TOO_LARGE, f"the response has {len(message)} bytes")
    return write_answers(version, [Response(refusal=refusal, item=answers[0].item)], now_s=now_s)


def _write_answer(answer: Response) -> Item:
    item, refusal = answer.item, answer.refusal
    return structure(
        Tag.BATCH_ITEM,
        enumeration(Tag.OPERATION, item.operation) if item else None,
        octets(Tag.UNIQUE_BATCH_ITEM_ID, item.batch_id) if item and item.batch_id is not None else None,
        enumeration(Tag.RESULT_STATUS, ResultStatus.OPERATION_FAILED if refusal else ResultStatus.SUCCESS),
        enumeration(Tag.RESULT_REASON, refusal.reason) if refusal else None,
        text(Tag.RESULT_MESSAGE, refusal.message) if refusal else None,
        None if refusal else structure(Tag.RESPONSE_PAYLOAD, *answer.payload),
    )
