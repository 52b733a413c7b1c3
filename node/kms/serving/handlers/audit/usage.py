"""The handler of `GetUsage`, which counts the calls and keys in the caller's audit trail."""

import time
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import trail
from keycluster.cluster.wire.errors import InvalidMarkerException, ValidationException
from keycluster.node.kms.audit.completeness import completeness
from keycluster.node.kms.audit.lookup_messages import KEYS_PER_PART, USAGE_MONTHS, CountUsage
from keycluster.node.kms.audit.lookup_service import ReportParts
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.audit.lookup import read_trail
from keycluster.node.kms.serving.handlers.pagination import Listing, give, take

KEYS_DEFAULT: Final = 50
MONTH_TEXT: Final = "Month must be one of the last twelve months."


def get_usage(call: Invocation, request: trail.GetUsageRequest) -> trail.GetUsageResponse:
    call.authorise()
    now = call.node.now() / SECOND
    month = request.month or _month_of(now)
    if not 0 <= _number_of(_month_of(now)) - _number_of(month) < USAGE_MONTHS:
        raise ValidationException(MONTH_TEXT)
    listing = Listing(call.operation.name, call.caller, month)
    position = "0 " if request.marker is None else take(call.node.keyring, listing, request.marker)
    offset_text, _, version = position.partition(" ")
    offset = int(offset_text)
    part, first = divmod(offset, KEYS_PER_PART)
    query = CountUsage(
        call.caller.account,
        now,
        (month, f"{month}/{part}"),
        may_refresh=request.marker is None and not request.is_cached,
        no_summaries=bool(request.no_summaries),
        completeness=completeness(call.node.view, call.node.region_record, call.node.now()),
        only_month=month if request.only_month else "",
        by_owner=bool(request.by_owner),
        only_complete=bool(request.only_complete),
        is_audit=call.caller.scope == Scope.AUDIT,
    )
    report = read_trail(call, query, ReportParts)
    if version and version != f"{report.status.computed_at}":
        raise InvalidMarkerException("The report has been replaced, or is at another node. Start at the first page.")
    if report.status.computed_at is None:
        return trail.GetUsageResponse(status=report.status, month=month)
    # A report from an earlier month lacks the end of that month, which is the one that is billed now.
    if request.marker is None and _month_of(report.status.computed_at) != _month_of(now):
        return trail.GetUsageResponse(status=replace(report.status, computed_at=None), month=month)
    totals = report.part(month, trail.GetUsageResponse)
    if totals is None:
        raise ValidationException(MONTH_TEXT)
    keys = (report.part(f"{month}/{part}", tuple[trail.KeyUsage, ...]) or ())[first:][: request.limit or KEYS_DEFAULT]
    marker = None
    if offset + len(keys) < totals.key_count:
        position = f"{offset + len(keys)} {report.status.computed_at}"
        marker = give(call.node.keyring, call.node.region_record.generation, listing, position)
    return replace(totals, status=report.status, keys=keys, next_marker=marker)


def _month_of(unix_seconds: float) -> str:
    return time.strftime("%Y-%m", time.gmtime(unix_seconds))


def _number_of(month: str) -> int:
    return int(month[:4]) * 12 + int(month[5:])


HANDLERS: Final[dict[str, Handler]] = {"GetUsage": get_usage}
