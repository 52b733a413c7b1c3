"""Request handlers for the region's nodes and join tokens."""

from typing import Final

import msgspec

from keycluster.cluster.schema.iam.people import PERSON_PREFIX
from keycluster.cluster.schema.multi_region.comparisons import uncompared_regions
from keycluster.cluster.schema.multi_region.links import replica_regions
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.members import (
    BeginRemoveMember,
    JoinTokenRecord,
    MemberRole,
    MemberState,
    RevokeJoinToken,
    SetVoters,
    load_members,
)
from keycluster.cluster.schema.region.rotation import load_authority
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire import admin, custody, nodes
from keycluster.node.common.identity.pki import AuthorityName
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.handlers.region.custody import check_claim
from keycluster.node.kms.serving.handlers.region.public_address import public_address
from keycluster.node.kms.upkeep.membership.token_issue import join_token_text, new_join_token

JOIN_TOKENS_PAGE_DEFAULT: Final = 100
_SERVING: Final = (MemberState.ACTIVE, MemberState.REMOVING)


def list_nodes(call: Invocation, request: nodes.ListNodesRequest) -> nodes.ListNodesResponse:
    """Lists the serving members, including those being removed, which serve until they have left."""
    view = call.node.view
    authority = load_authority(view, AuthorityName.CLIENT)
    return nodes.ListNodesResponse(
        authority=None if authority is None else authority.certificate,
        sealed_by=call.node.sealed_by or None,
        public_address=public_address(call.node),
        has_own_certificate=call.node.has_own_certificate or None,
        may_be_behind=tuple(uncompared_regions(view, call.caller.account, view.applied_term)) or None,
        replica_regions=tuple(replica_regions(view, call.caller.account)),
        nodes=tuple(
            nodes.RegionNode(
                node_id=member.node,
                az=member.az,
                role=(member.role or member.wanted).value,
                native_address=member.native_address,
                aws_address=member.aws_address,
            )
            for member in load_members(call.node.view)
            if member.state in _SERVING
        ),
    )


async def issue_join_token(
    node: OperatorContext, call: OperatorCall[admin.IssueJoinTokenRequest]
) -> admin.IssueJoinTokenResponse:
    check_claim(node, call.request.claim)
    context, request = node.context, call.request
    role = MemberRole(request.role)
    body = new_join_token(role=role, az=request.az, keyring=context.keyring, entropy=context.entropy)
    # The token comes from the outcome, not from `body`, so that a retry gets the first attempt's token.
    record = decode_record(await node.propose(call, body), JoinTokenRecord)
    token = join_token_text(record, view=context.view, keyring=context.keyring)
    return admin.IssueJoinTokenResponse(token=token, expires=record.expires / SECOND)


async def list_join_tokens(
    node: OperatorContext, call: OperatorCall[custody.ListJoinTokensRequest]
) -> custody.ListJoinTokensResponse:
    request, limit = call.request, call.request.limit or JOIN_TOKENS_PAGE_DEFAULT
    after = None if request.marker is None else bytes.fromhex(request.marker)
    rows = await node.read(lambda view: view.scan(Table.JOIN_TOKENS, after=after, limit=limit + 1))
    found = [decode_record(row, JoinTokenRecord) for _, row in rows[:limit]]
    now = node.consensus.cluster_time() or applied_time(node.context.view)
    tokens = tuple(
        custody.JoinTokenEntry(
            token_id=token.token_id.hex(),
            az=token.az,
            role=token.role.value,
            expires=token.expires / SECOND,
            issued_by=token.issued_by or None,
            person=next((one for one in token.sources if one.startswith(PERSON_PREFIX)), None),
            used_by=token.used_by,
        )
        for token in found
        if token.expires > now
    )
    return custody.ListJoinTokensResponse(tokens=tokens, next_marker=found[-1].token_id.hex() if rows[limit:] else None)


async def revoke_join_token(
    node: OperatorContext, call: OperatorCall[admin.RevokeJoinTokenRequest]
) -> admin.RevokeJoinTokenResponse:
    await node.propose(call, RevokeJoinToken(bytes.fromhex(call.request.token_id)))
    return admin.RevokeJoinTokenResponse()


async def remove_node(node: OperatorContext, call: OperatorCall[admin.RemoveNodeRequest]) -> admin.RemoveNodeResponse:
    response = await node.propose(call, BeginRemoveMember(NodeId(call.request.node_id), bool(call.request.stolen)))
    return msgspec.msgpack.decode(response, type=admin.RemoveNodeResponse)


async def set_voters(node: OperatorContext, call: OperatorCall[admin.SetVotersRequest]) -> admin.SetVotersResponse:
    await node.propose(call, SetVoters(tuple(map(NodeId, call.request.node_ids))))
    return admin.SetVotersResponse()


async def transfer_leadership(
    node: OperatorContext, call: OperatorCall[admin.TransferLeadershipRequest]
) -> admin.TransferLeadershipResponse:
    node.consensus.transfer_leadership(NodeId(call.request.node_id) if call.request.node_id else None)
    return admin.TransferLeadershipResponse()


HANDLERS: Final[dict[str, Handler]] = {"ListNodes": list_nodes}

OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "IssueJoinToken": issue_join_token,
    "ListJoinTokens": list_join_tokens,
    "RevokeJoinToken": revoke_join_token,
    "RemoveNode": remove_node,
    "SetVoters": set_voters,
    "TransferLeadership": transfer_leadership,
}
