"""Request handlers for the region's quorum and its record of custody changes."""

from typing import Final

import msgspec

from keycluster.cluster.crypto.approvals import fingerprint, request_id
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, Table, decode_record
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.custody import (
    CustodyHistory,
    Moment,
    SetQuorum,
    SubmitApprovals,
    find_request,
    load_quorum,
    load_requests,
    officer_labels,
    summary_of,
)
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import custody
from keycluster.cluster.wire.approvals import APPROVAL_S_DEFAULT, Approver, Quorum
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.upkeep.consensus.interface import Consensus

SHOWN_S: Final = 30 * 86_400


def check_claim(node: OperatorContext, claim: bytes | None) -> None:
    """Under a quorum, rejects a request for a secret that another holder of the same access key could repeat.

    A thief of the access key would wait for the approval, and send the same request first. Or they would retry it, with
    the request id from the audit trail. The claim is in the hash of the parameters, which both must match (rule C4).
    """
    if claim is None and load_quorum(node.context.view).threshold:
        raise ValidationException("The region has a quorum, so this call needs a Claim and approval")


def custody_status(consensus: Consensus, *, changes_max: int | None = 1) -> custody.CustodyStatus:
    """Returns the quorum and up to `changes_max` recent changes of each kind."""
    view, now = consensus.view, _now(consensus)
    quorum, kinds = load_quorum(view), []
    for event, row in view.scan(Table.CUSTODY_CHANGES, limit=SCAN_ROWS):
        history = decode_record(row, CustodyHistory)
        recent = [change for change in history.changes if now.seconds_after(change.moment) < SHOWN_S]
        if not recent:
            continue
        changes = (
            custody.CustodyChange(
                time=one.moment.time / SECOND, description=one.summary, caller=one.caller, approved_by=one.approved_by
            )
            for one in recent[:changes_max]
        )
        kinds.append(
            custody.CustodyChanges(
                event=event.decode(),
                age_seconds=now.seconds_after(recent[0].moment),
                count=len(recent),
                has_more=history.displaced is not None and now.seconds_after(history.displaced) < SHOWN_S,
                changes=tuple(changes),
            )
        )
    return custody.CustodyStatus(
        threshold=quorum.threshold,
        officers=tuple(custody.QuorumOfficer(name=one.name, public_key=one.public_key) for one in quorum.officers),
        valid_seconds=quorum.valid_s,
        changes=tuple(sorted(kinds, key=lambda kind: (kind.age_seconds, -kind.changes[0].time))),
    )


async def describe_custody(
    node: OperatorContext, call: OperatorCall[custody.DescribeCustodyRequest]
) -> custody.DescribeCustodyResponse:
    def describe(view: StateReader) -> custody.DescribeCustodyResponse:
        status, now = custody_status(node.consensus, changes_max=None), _now(node.consensus)
        requests = tuple(
            custody.ApprovalRequestEntry(
                approval_request_id=request_id(one.request),
                description=summary_of(one.description),
                expires=one.request.challenges[0].expires_s,
                is_approved=bool(one.approved_by),
            )
            for one in load_requests(view).values()
            if one.is_open(now)
        )
        return custody.DescribeCustodyResponse(**msgspec.structs.asdict(status), requests=requests)

    return await node.read(describe)


async def set_quorum(node: OperatorContext, call: OperatorCall[custody.SetQuorumRequest]) -> custody.SetQuorumResponse:
    asked = call.request
    officers = tuple(Approver(one.name, one.public_key) for one in asked.officers or ())
    quorum = Quorum(asked.threshold, officers, asked.valid_seconds or APPROVAL_S_DEFAULT)
    await node.propose(call, SetQuorum(quorum))
    return custody.SetQuorumResponse(threshold=quorum.threshold, officers=officer_labels(quorum))


async def get_approval_request(
    node: OperatorContext, call: OperatorCall[custody.GetApprovalRequestRequest]
) -> custody.GetApprovalRequestResponse:
    _, found = await node.read(lambda view: find_request(view, call.request.approval_request_id, _now(node.consensus)))
    return custody.GetApprovalRequestResponse(request=msgspec.msgpack.encode(found.request))


async def submit_approvals(
    node: OperatorContext, call: OperatorCall[custody.SubmitApprovalsRequest]
) -> custody.SubmitApprovalsResponse:
    signatures = tuple((one.public_key, one.signature) for one in call.request.signatures)
    await node.propose(call, SubmitApprovals(call.request.approval_request_id, signatures))
    return custody.SubmitApprovalsResponse(fingerprints=tuple(fingerprint(key) for key, _ in signatures))


def _now(consensus: Consensus) -> Moment:
    return Moment(consensus.cluster_time() or applied_time(consensus.view), consensus.running_time)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "DescribeCustody": describe_custody,
    "SetQuorum": set_quorum,
    "GetApprovalRequest": get_approval_request,
    "SubmitApprovals": submit_approvals,
}
