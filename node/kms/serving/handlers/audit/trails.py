"""The AWS API's CloudTrail operations. `LookupEvents` is handled in `lookup.py`.

`aws cloudtrail validate-logs` needs the other two: the trail's location, and its signing key. The native API doesn't
serve them, so they aren't in the catalogue.
"""

from typing import Final

import msgspec

from keycluster.cluster.schema.audit.digests import load_audit_chain, load_digest_key
from keycluster.cluster.schema.operation import Operation, Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.cluster.wire.shape import Shape
from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.node.kms.audit.digests.cloudtrail_api import (
    DescribeTrailsResponse,
    ListPublicKeysResponse,
    public_key_of,
    trail_of,
)
from keycluster.node.kms.audit.digests.content import TrailPlace
from keycluster.node.kms.audit.record import DESCRIBE_TRAILS, LIST_PUBLIC_KEYS, LOOKUP_EVENTS
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.audit.lookup import aws_lookup_events


class DescribeTrailsRequest(Shape, frozen=True, kw_only=True):
    trail_names: tuple[str, ...] = msgspec.field(default=(), name="trailNameList")
    """Trail names or ARNs. If empty, all trails are described."""


class ListPublicKeysRequest(Shape, frozen=True, kw_only=True):
    """Requests the signing keys for a time range. The range is ignored, because the region has only ever one key."""


def describe_trails(call: Invocation, request: DescribeTrailsRequest) -> DescribeTrailsResponse:
    """Describes the account's trail. It exists once its first digest does, which records the files' location."""
    call.authorise()
    account, region = call.caller.account, call.node.region_record
    newest = load_audit_chain(call.node.view, account).newest
    if newest is None:
        return DescribeTrailsResponse(())
    trail = trail_of(region.region, account, TrailPlace(newest.bucket, newest.prefix), partition=region.partition)
    is_asked_for = not request.trail_names or {trail.name, trail.trail_arn} & set(request.trail_names)
    return DescribeTrailsResponse((trail,) if is_asked_for else ())


def list_public_keys(call: Invocation, request: ListPublicKeysRequest) -> ListPublicKeysResponse:
    call.authorise()
    key = load_digest_key(call.node.view)
    return ListPublicKeysResponse(() if key is None else (public_key_of(key.public_key),))


def _operation(name: str, summary: str) -> Operation:
    return Operation(name, Plane.READ, None, KMSInternalException, summary, f"cloudtrail:{name}")


TRAIL_HANDLERS: Final[tuple[tuple[Operation, type[Shape], Handler], ...]] = (
    (_operation(DESCRIBE_TRAILS, "Describes the account's audit trail."), DescribeTrailsRequest, describe_trails),
    (_operation(LIST_PUBLIC_KEYS, "Lists the keys that sign digests."), ListPublicKeysRequest, list_public_keys),
    (OPERATIONS[LOOKUP_EVENTS], LookupEventsRequest, aws_lookup_events),
)
"""Each operation, with its request type and its handler."""
