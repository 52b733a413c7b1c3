"""The handlers that read the caller's delivered audit trail: `LookupEvents`, `GetUsage` and `VerifyTrail`.

The account is always the caller's, and never comes from the request or a page token. Helper processes read the files
(`node/audit/lookup_service.py`). A handler runs again with their result, so permissions are checked before and after.
"""

import time
from hashlib import sha256
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from keycluster.cluster.schema.audit.digests import load_audit_chain, load_digest_key
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import trail
from keycluster.cluster.wire.errors import (
    InvalidEventCategoryException,
    InvalidLookupAttributesException,
    InvalidMarkerException,
    InvalidMaxResultsException,
    InvalidNextTokenException,
    InvalidTimeRangeException,
    ValidationException,
)
from keycluster.node.audit.digests.cloudtrail_api import AwsEvent, AwsLookupEventsResponse
from keycluster.node.audit.digests.content import digest_name
from keycluster.node.audit.lookup_messages import (
    KEYS_PER_PART,
    VERIFICATION,
    CountUsage,
    NewestDigest,
    Search,
    SearchPage,
    TrailQuestion,
    Verify,
)
from keycluster.node.audit.lookup_service import ReportParts
from keycluster.node.operations.framework.invocation import Handler, Invocation
from keycluster.node.operations.framework.slow import Cost, result_of
from keycluster.node.operations.handlers.pagination import Listing, give, take

T = TypeVar("T")

RESULTS_DEFAULT: Final = 50
RESULTS_MAX: Final = 200
AWS_RESULTS_MAX: Final = 50
ATTRIBUTES_MAX: Final = 8
ATTRIBUTE_CHARS_MAX: Final = 2_000
ATTRIBUTE_KEYS: Final = (
    "AccessKeyId",
    "EventId",
    "EventName",
    "EventSource",
    "ReadOnly",
    "ResourceName",
    "ResourceType",
    "Username",
)
TOKEN_CHARS_MAX: Final = 60_000
TIME_MAX: Final = 253_370_764_800
"""The start of the year 9999."""
KEYS_DEFAULT: Final = 50
DAYS_DEFAULT: Final = 7


def lookup_events(call: Invocation, request: trail.LookupEventsRequest) -> trail.LookupEventsResponse:
    call.authorise()
    _check(request, results_max=RESULTS_MAX, attributes_max=ATTRIBUTES_MAX)
    return _page(call, request, needs_all_files=False)


def aws_lookup_events(call: Invocation, request: trail.LookupEventsRequest) -> AwsLookupEventsResponse:
    """Handles the AWS API's request. Its response has no field for a warning, so a partial trail is an error."""
    call.authorise()
    request = replace(request, key=None, principal=None, operation=None, result=None, interval_seconds=None)
    _check(request, results_max=AWS_RESULTS_MAX, attributes_max=1)
    page = _page(call, request, needs_all_files=True)
    events = tuple(msgspec.convert(event, AwsEvent, from_attributes=True) for event in page.events)
    return AwsLookupEventsResponse(events=events, next_token=page.next_token)


def _check(request: trail.LookupEventsRequest, *, results_max: int, attributes_max: int) -> None:
    attributes = request.lookup_attributes or ()
    if len(attributes) > attributes_max:
        raise InvalidLookupAttributesException(f"You cannot specify more than {attributes_max} lookup attribute(s).")
    for attribute in attributes:
        if attribute.attribute_key not in ATTRIBUTE_KEYS:
            raise InvalidLookupAttributesException(f"AttributeKey must be one of {', '.join(ATTRIBUTE_KEYS)}.")
        if not 1 <= len(attribute.attribute_value) <= ATTRIBUTE_CHARS_MAX:
            raise InvalidLookupAttributesException(f"AttributeValue must have 1 to {ATTRIBUTE_CHARS_MAX} characters.")
        if attribute.attribute_key == "ReadOnly" and attribute.attribute_value not in ("true", "false"):
            raise InvalidLookupAttributesException("The value of ReadOnly must be true or false.")
    if request.max_results is not None and not 1 <= request.max_results <= results_max:
        raise InvalidMaxResultsException(f"MaxResults must be 1 to {results_max}.")
    start, end = request.start_time, request.end_time
    if not all(0 <= moment <= TIME_MAX for moment in (start, end) if moment is not None):
        raise InvalidTimeRangeException("StartTime and EndTime must be in the years 1970 to 9998.")
    if start is not None and end is not None and start > end:
        raise InvalidTimeRangeException("The start time must not be after the end time.")
    if request.event_category not in (None, "insight"):
        raise InvalidEventCategoryException("The only EventCategory is insight.")


def _page(call: Invocation, request: trail.LookupEventsRequest, *, needs_all_files: bool) -> trail.LookupEventsResponse:
    """Returns a page. Its token is authenticated together with the caller's account and the filters."""
    if request.event_category is not None:
        return trail.LookupEventsResponse(events=(), node=call.node.node)
    filters = msgspec.msgpack.encode(replace(request, next_token=None, max_results=None))
    listing = Listing(call.operation.name, call.caller, sha256(filters).hexdigest())
    node, _, cursor = _position(call, listing, request.next_token).partition(" ")
    request = replace(request, next_token=None, max_results=request.max_results or RESULTS_DEFAULT)
    page = _ask(call, Search(call.caller.account, request, cursor, node, needs_all_files), SearchPage)
    if not page.cursor:
        return page.response
    position = f"{page.response.node if page.response.own_files_only else ''} {page.cursor}"
    token = give(call.node.keyring, call.node.region_record.generation, listing, position)
    return replace(page.response, next_token=token)


def _position(call: Invocation, listing: Listing, token: str | None) -> str:
    if token is None:
        return ""
    try:
        if len(token) <= TOKEN_CHARS_MAX:
            return take(call.node.keyring, listing, token)
    except InvalidMarkerException:
        pass
    raise InvalidNextTokenException("The token is invalid, or belongs to a request with other parameters.")


def get_usage(call: Invocation, request: trail.GetUsageRequest) -> trail.GetUsageResponse:
    call.authorise()
    now = call.node.now() / SECOND
    month = request.month or time.strftime("%Y-%m", time.gmtime(now))
    listing = Listing(call.operation.name, call.caller, month)
    position = "0 " if request.marker is None else take(call.node.keyring, listing, request.marker)
    offset_text, _, version = position.partition(" ")
    offset = int(offset_text)
    part, first = divmod(offset, KEYS_PER_PART)
    query = CountUsage(call.caller.account, now, (month, f"{month}/{part}"), may_refresh=request.marker is None)
    report = _ask(call, query, ReportParts)
    if version and version != f"{report.status.computed_at}":
        raise InvalidMarkerException("The report has been replaced, or is at another node. Start at the first page.")
    if report.status.computed_at is None:
        return trail.GetUsageResponse(status=report.status, month=month)
    totals = report.part(month, trail.GetUsageResponse)
    if totals is None:
        if request.month is None:  # The month has begun since the report was computed.
            return trail.GetUsageResponse(status=replace(report.status, computed_at=None), month=month)
        raise ValidationException("Month must be one of the last twelve months.")
    keys = (report.part(f"{month}/{part}", tuple[trail.KeyUsage, ...]) or ())[first:][: request.limit or KEYS_DEFAULT]
    marker = None
    if offset + len(keys) < totals.key_count:
        position = f"{offset + len(keys)} {report.status.computed_at}"
        marker = give(call.node.keyring, call.node.region_record.generation, listing, position)
    return replace(totals, status=report.status, keys=keys, next_marker=marker)


def verify_trail(call: Invocation, request: trail.VerifyTrailRequest) -> trail.VerifyTrailResponse:
    call.authorise()
    account, key = call.caller.account, load_digest_key(call.node.view)
    newest = None
    if (digest := load_audit_chain(call.node.view, account).newest) is not None:
        newest = NewestDigest(digest_name(call.node.region, account, digest), digest.sha256, digest.signature)
    query = Verify(
        account,
        call.node.now() / SECOND,
        request.days or DAYS_DEFAULT,
        None if key is None else key.public_key,
        newest,
    )
    report = _ask(call, query, ReportParts)
    result = report.part(VERIFICATION, trail.VerifyTrailResponse)
    return trail.VerifyTrailResponse(status=report.status) if result is None else replace(result, status=report.status)


def _ask(call: Invocation, query: TrailQuestion, kind: type[T]) -> T:
    encoded = msgspec.msgpack.encode(query)
    response = result_of(call, "trail", Cost.AUDIT_TRAIL, lambda _helpers: call.node.read_trail(encoded))
    return msgspec.msgpack.decode(response, type=kind)


HANDLERS: Final[dict[str, Handler]] = {
    "LookupEvents": lookup_events,
    "GetUsage": get_usage,
    "VerifyTrail": verify_trail,
}
