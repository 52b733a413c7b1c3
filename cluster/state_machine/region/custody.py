"""Applies the commands that set the region's quorum, and that bring its officers' approvals."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.crypto.approvals import (
    ApprovalFailed,
    check_approval,
    check_quorum,
    quorums_of,
    request_digest,
    shortfall,
)
from keycluster.cluster.schema.records import ONLY_ROW, StateWriter, Table, delete_rows, store
from keycluster.cluster.schema.region.custody import (
    Moment,
    QuorumRecord,
    RecoverQuorum,
    SetQuorum,
    SubmitApprovals,
    find_request,
)
from keycluster.cluster.schema.thefts.records import PERMIT_ROW
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field
from keycluster.cluster.wire.approvals import OFFICERS_MAX, Approval, Quorum
from keycluster.cluster.wire.errors import AccessDeniedException, ValidationException

_P256_PREFIX: Final = bytes.fromhex("3059301306072a8648ce3d020106082a8648ce3d03010703420004")
"""Begins the SubjectPublicKeyInfo of an uncompressed point on the named curve P-256 (RFC 5480)."""
_POINT_BYTES: Final = 64


def set_quorum(transition: Transition, body: SetQuorum | RecoverQuorum) -> None:
    check_new_quorum(body.quorum)
    store(transition.state, Table.QUORUM, ONLY_ROW, QuorumRecord(body.quorum))
    end_approvals(transition.state)  # C5: a replaced officer's signature must count for nothing.


def submit_approvals(transition: Transition, body: SubmitApprovals) -> None:
    """Marks a request as approved, if all signatures are valid and they suffice."""
    check_field(len(body.signatures) <= 2 * OFFICERS_MAX, "list of signatures")
    row, record = find_request(transition.state, body.approval_request_id, moment_of(transition))
    # C3: the signatures must cover the region's own copy of the request. The caller may have edited the file.
    digest = request_digest(record.request)
    approvals = [Approval(key, digest, signature) for key, signature in body.signatures]
    try:
        names = {check_approval(approval, record.request) for approval in approvals}
    except ApprovalFailed as error:
        raise AccessDeniedException(f"The request isn't approved: {error}") from None
    if missing := shortfall(quorums_of(record.request), approvals):
        raise AccessDeniedException(f"The request also needs approval by {missing}")
    store(transition.state, Table.APPROVAL_REQUESTS, row, replace(record, approved_by=tuple(sorted(names))))


def end_approvals(state: StateWriter) -> None:
    """Ends all approval requests, including approved ones, and the permit for a bulk change."""
    delete_rows(state, Table.APPROVAL_REQUESTS)
    delete_rows(state, Table.THEFTS, prefix=PERMIT_ROW)


def check_new_quorum(quorum: Quorum) -> None:
    """Raises ValidationException."""
    for officer in quorum.officers:
        # Releases of OpenSSL differ in which other encodings they accept, and all nodes must give the same error.
        if officer.public_key[:-_POINT_BYTES] != _P256_PREFIX:
            raise ValidationException(f"The key of {officer.name} must be an uncompressed EC P-256 key")
    try:
        check_quorum(quorum)
    except ApprovalFailed as error:
        raise ValidationException(f"The quorum is invalid: {error}") from None


def moment_of(transition: Transition) -> Moment:
    return Moment(transition.now, transition.clock.running_ns)


HANDLERS: Final[Handlers] = {SetQuorum: set_quorum, RecoverQuorum: set_quorum, SubmitApprovals: submit_approvals}
