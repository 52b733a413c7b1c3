"""What `aws cloudtrail validate-logs` asks of CloudTrail: where the caller's trail is, and which key signs its digests.

These two operations aren't KMS's, so the catalogue doesn't have them. They are served at the AWS API alone.
"""

from typing import Final

import msgspec

from keycluster.cluster.schema.operations import Operation, Plane
from keycluster.cluster.schema.records import load_audit_chain, load_digest_key
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.cluster.wire.shape import Shape
from keycluster.node.audit.digests.cloudtrail_api import (
    DescribeTrailsResponse,
    ListPublicKeysResponse,
    public_key_of,
    trail_of,
)
from keycluster.node.audit.digests.content import TrailPlace
from keycluster.node.audit.record import DESCRIBE_TRAILS, LIST_PUBLIC_KEYS
from keycluster.node.operations.framework.invocation import Handler, Invocation


class DescribeTrailsRequest(Shape, frozen=True, kw_only=True):
    trail_names: tuple[str, ...] = msgspec.field(default=(), name="trailNameList")
    """Names or ARNs. Empty: all."""


class ListPublicKeysRequest(Shape, frozen=True, kw_only=True):
    """Asks for the keys of some time. The region has one, for all times."""


def describe_trails(call: Invocation, request: DescribeTrailsRequest) -> DescribeTrailsResponse:
    """An account has a trail once a digest was made of it: the digest says where the files are."""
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
    (_operation(DESCRIBE_TRAILS, "Says where the account's audit trail is."), DescribeTrailsRequest, describe_trails),
    (_operation(LIST_PUBLIC_KEYS, "Lists the keys that sign digests."), ListPublicKeysRequest, list_public_keys),
)
"""Each operation with its request's type and its handler."""
