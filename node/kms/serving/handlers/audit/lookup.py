"""The handlers of `LookupEvents`, and the function with which all handlers read the caller's delivered audit trail.

The account is always the caller's, and never comes from the request or a page token. Helper processes read the files
(`node/kms/audit/lookup_service.py`). A handler runs again with their result, so permissions are checked before and
after.

An operator's native search also covers the custody changes in the region's trail. The scope `daily` gets only those.
"""

from functools import cache, partial
from hashlib import sha256
from typing import Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import alias_arn, key_arn
from keycluster.cluster.authorisation.sharing import owns_key
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.identities import load_role, load_user
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import trail
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    InvalidEventCategoryException,
    InvalidLookupAttributesException,
    InvalidMarkerException,
    InvalidMaxResultsException,
    InvalidNextTokenException,
    InvalidTimeRangeException,
    OperationNotPermittedException,
)
from keycluster.node.kms.audit.completeness import completeness
from keycluster.node.kms.audit.digests.cloudtrail_api import AwsEvent, AwsLookupEventsResponse
from keycluster.node.kms.audit.lookup_messages import Search, SearchPage, TrailRequest
from keycluster.node.kms.audit.resources import aliased_key
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, result_of
from keycluster.node.kms.serving.handlers.pagination import Listing, give, take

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
AWS_FIELDS: Final = ("lookup_attributes", "start_time", "end_time", "event_category", "max_results", "next_token")
TOKEN_CHARS_MAX: Final = 60_000
DAMAGED_TEXT: Final = (
    "A damaged audit file may have events for this page. `keycluster audit query` returns the other events, and an "
    "operator finds the file with `keycluster audit verify`."
)


def lookup_events(call: Invocation, request: trail.LookupEventsRequest) -> trail.LookupEventsResponse:
    if request.custody_only and _is_operator(call):
        call.clearances += 1  # Account rule A8: a guardrail for tenants' trails must not hide the region's.
    else:
        call.authorise()
        if request.custody_only:
            raise AccessDeniedException("Only an operator's access key may search the region's custody changes.")
    _check(request, results_max=RESULTS_MAX, attributes_max=ATTRIBUTES_MAX)
    if request.group_by_caller and request.interval_seconds:
        raise InvalidLookupAttributesException("GroupByCaller and IntervalSeconds can't be combined.")
    if request.group_by_role and not request.group_by_caller:
        raise InvalidLookupAttributesException("GroupByRole needs GroupByCaller.")
    page, aliases = _page(call, request, needs_all_files=False), cache(partial(_alias_of, call))

    def labelled(event: trail.TrailEvent) -> trail.TrailEvent:
        if event.alias or not event.key or _sees_only_custody(call):
            return event
        return replace(event, alias=aliases(event.key))

    callers = tuple(replace(group, latest=labelled(group.latest)) for group in page.callers)
    return replace(page, events=tuple(map(labelled, page.events)), callers=callers, search_version=trail.SEARCH_VERSION)


def _is_operator(call: Invocation) -> bool:
    access_key = load_access_key(call.node.view, call.caller.access_key_id)
    return access_key is not None and (access_key.operator or bool(access_key.scope))


def _sees_only_custody(call: Invocation) -> bool:
    return call.caller.scope not in ("", Scope.AUDIT)


def _custody_since(region: RegionRecord) -> float:
    """Returns the time before which the region's trail may lack operators' custody changes, in Unix seconds."""
    if 0 < region.backup_time <= region.copies_since:  # The lost region may have kept its version until the restore.
        return max(region.copies_since, region.held_before, region.resumed_at) / SECOND
    return region.copies_since / SECOND


def _alias_of(call: Invocation, arn: str) -> str | None:
    """Returns an alias of one of the account's keys. Whoever may read the trail sees its CreateAlias too."""
    key_id = KeyId(arn.rpartition("/")[2])
    is_own = arn == key_arn(call.node.region_record, call.caller.account, key_id)
    key = load_key(call.node.view, key_id) if is_own and owns_key(call.node.view, call.caller.account, key_id) else None
    return next(iter(key.aliases), None) if key else None


def _key_of_alias(call: Invocation, text: str) -> str:
    """Returns the ARN of the key that one of the account's aliases points to, or ""."""
    region, account = call.node.region_record, call.caller.account
    return aliased_key(call.node.view, region, account, text.removeprefix(alias_arn(region, account, "")))


def _has_caller(call: Invocation, text: str) -> bool:
    """Whether the account has this access key, user or role now."""
    view, account = call.node.view, call.caller.account
    kind, _, path = text.lower().partition("/")
    name = path.partition("/")[0] if kind == "assumed-role" else text.rpartition("/")[2]
    if not name.isascii():
        return False
    if not path and (key := load_access_key(view, text.upper())) is not None and key.account == account:
        return True
    is_user = (not path or kind == "user") and load_user(view, account, name) is not None
    return is_user or (kind != "user" and load_role(view, account, name) is not None)


def _was_always_valid(call: Invocation, text: str) -> bool:
    key = load_access_key(call.node.view, text.upper()) if text.isascii() and text.isalnum() else None
    return (
        key is not None and key.account == call.caller.account and key.active and key.version == 1 and not key.expires
    )


def aws_lookup_events(call: Invocation, request: trail.LookupEventsRequest) -> AwsLookupEventsResponse:
    """Handles the AWS API's request. Its response has no field for a warning, so a partial trail is an error."""
    call.authorise()
    if _sees_only_custody(call):
        raise AccessDeniedException(
            f"This access key has the scope {call.caller.scope}, which allows only `keycluster audit query --custody`"
        )
    request = trail.LookupEventsRequest(**{name: getattr(request, name) for name in AWS_FIELDS})
    _check(request, results_max=AWS_RESULTS_MAX, attributes_max=1)
    page = _page(call, request, needs_all_files=True)
    if page.unreadable_files:  # A page opens only the files that can have events of its period.
        raise OperationNotPermittedException(DAMAGED_TEXT)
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
    if not all(0 <= moment <= trail.TIME_MAX for moment in (start, end) if moment is not None):
        raise InvalidTimeRangeException("StartTime and EndTime must be in the years 1970 to 9998.")
    if start is not None and end is not None and start > end:
        raise InvalidTimeRangeException("The start time must not be after the end time.")
    if request.event_category not in (None, "insight"):
        raise InvalidEventCategoryException("The only EventCategory is insight.")


def _page(call: Invocation, request: trail.LookupEventsRequest, *, needs_all_files: bool) -> trail.LookupEventsResponse:
    """Returns a page. Its token is authenticated together with the caller's account and the filters."""
    if request.event_category is not None:
        return trail.LookupEventsResponse(events=(), node=call.node.node)
    filters = msgspec.msgpack.encode(replace(request, next_token=None, max_results=None, no_summaries=None))
    listing = Listing(call.operation.name, call.caller, sha256(filters).hexdigest())
    node, _, cursor = _position(call, listing, request.next_token).partition(" ")
    request = replace(request, next_token=None, max_results=request.max_results or RESULTS_DEFAULT)
    search = Search(call.caller.account, request, cursor, node, needs_all_files, call.node.now() / SECOND)
    search = replace(search, completeness=completeness(call.node.view, call.node.region_record, call.node.now()))
    page = read_trail(call, _for_caller(call, search), SearchPage)
    if not page.cursor:
        return page.response
    position = f"{page.response.node if page.response.own_files_only else ''} {page.cursor}"
    token = give(call.node.keyring, call.node.region_record.generation, listing, position)
    return replace(page.response, next_token=token)


def _for_caller(call: Invocation, search: Search) -> Search:
    """Chooses the trails that the caller searches, and adds what the state knows about the filters."""
    request, since = search.request, _custody_since(call.node.region_record)
    if request.custody_only or _sees_only_custody(call):
        return replace(
            search,
            account=REGION_ACCOUNT,
            request=replace(request, custody_only=True),
            is_caller_known=True,  # These records name the access keys of all accounts.
            custody_since=since,
            is_scoped=not request.custody_only,
        )
    # As in AWS, the AWS API searches one account. So does an auditor, who would else see custody changes in each.
    if not search.needs_all_files and not call.caller.scope and _is_operator(call):
        search = replace(search, adds_custody=True, custody_since=since)
    return replace(
        search,
        alias_key=_key_of_alias(call, request.key) if request.key else "",
        is_caller_known=_has_caller(call, request.principal) if request.principal else False,
        is_key_own=owns_key(call.node.view, call.caller.account, KeyId((request.key or "").lower())),
        was_always_valid=_was_always_valid(call, request.principal or ""),
    )


def _position(call: Invocation, listing: Listing, token: str | None) -> str:
    if token is None:
        return ""
    try:
        if len(token) <= TOKEN_CHARS_MAX:
            return take(call.node.keyring, listing, token)
    except InvalidMarkerException:
        pass
    raise InvalidNextTokenException("The token is invalid, or belongs to a request with other parameters.")


def read_trail[T](call: Invocation, query: TrailRequest, kind: type[T]) -> T:
    encoded = msgspec.msgpack.encode(query)
    response = result_of(call, "trail", Cost.AUDIT_TRAIL, lambda _helpers: call.node.read_trail(encoded))
    return msgspec.msgpack.decode(response, type=kind)


HANDLERS: Final[dict[str, Handler]] = {"LookupEvents": lookup_events}
