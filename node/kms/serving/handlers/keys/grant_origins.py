"""Request handlers for the grants that came from one access key. They scan all grants, a slice at a time."""

from functools import partial
from typing import Final

import msgspec
import trio

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.sharing import owns_key
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.people import load_person
from keycluster.cluster.schema.keys.grant_origins import RevokeGrantsMadeBy
from keycluster.cluster.schema.keys.grants import GrantRecord, operation_names
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, Table, decode_record
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction

PAGE_SLICES: Final = 32
PAGE_GRANTS: Final = 500
"""A page ends after the slice that reaches this many grants, so that it fits into a frame."""


async def list_grants_made_by(
    node: OperatorContext, call: OperatorCall[admin.ListGrantsMadeByRequest]
) -> admin.ListGrantsMadeByResponse:
    after, examined, unknown, found = call.request.marker, 0, 0, list[admin.FoundGrant]()
    for _ in range(PAGE_SLICES):
        grants, after = await node.read(partial(_slice, after))
        examined += len(grants)
        for grant in grants:
            if call.request.access_key_id in grant.origin:
                # An auditor gets the details from ListGrants. The scope `daily` may not read them.
                found.append(_entry(node, grant, is_detailed=not call.caller.scope))
            else:
                unknown += grant.may_lack(call.request.access_key_id)
        if after is None or len(found) >= PAGE_GRANTS:
            break
        await trio.lowlevel.checkpoint()
    is_known = await node.read(partial(_is_known, call.request.access_key_id))
    return admin.ListGrantsMadeByResponse(
        grants=tuple(found), examined=examined, unknown=unknown, is_known=is_known, next_marker=after
    )


def _is_known(access_key_id: str, view: StateReader) -> bool:
    if load_person(view, access_key_id) is not None:
        return True
    region = load_region(view)
    was_withdrawn = region is not None and access_key_id in region.withdrawn_user_keys
    return was_withdrawn or load_access_key(view, access_key_id) is not None


def _slice(after: bytes | None, view: StateReader) -> tuple[list[GrantRecord], bytes | None]:
    """Returns the next grants of keys that still exist, and the position after them."""
    rows = view.scan(Table.GRANTS, after=after, limit=SCAN_ROWS)
    grants = [decode_record(stored, GrantRecord) for _, stored in rows]
    live = {key for key in {(grant.account, grant.key_id) for grant in grants} if owns_key(view, *key)}
    return [one for one in grants if (one.account, one.key_id) in live], rows[-1][0] if len(rows) == SCAN_ROWS else None


def _entry(node: OperatorContext, grant: GrantRecord, *, is_detailed: bool) -> admin.FoundGrant:
    return admin.FoundGrant(
        key_arn=key_arn(node.context.region_record, grant.account, grant.key_id),
        grant_id=grant.grant_id.hex(),
        created=grant.created / SECOND,
        grantee_principal=grant.grantee.name if is_detailed else None,
        operations=operation_names(grant.operations) if is_detailed else None,
    )


async def revoke_grants_made_by(
    node: OperatorContext, call: OperatorCall[admin.RevokeGrantsMadeByRequest]
) -> admin.RevokeGrantsMadeByResponse:
    request = call.request
    if (request.key_id is None) != (request.grant_ids is None):
        raise ValidationException("Give both KeyId and GrantIds, or neither")
    body = RevokeGrantsMadeBy(request.access_key_id, KeyId(request.key_id or ""), request.grant_ids or ())
    return msgspec.msgpack.decode(await node.propose(call, body), type=admin.RevokeGrantsMadeByResponse)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "ListGrantsMadeBy": list_grants_made_by,
    "RevokeGrantsMadeBy": revoke_grants_made_by,
}
