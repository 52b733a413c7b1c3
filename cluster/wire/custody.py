"""Requests and responses of the operators' operations on a region's quorum, its custody changes and its join tokens."""

from typing import Annotated, Final

from keycluster.cluster.wire.approvals import APPROVAL_S_MAX, APPROVAL_S_MIN, OFFICERS_MAX
from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

ApprovalRequestId = Annotated[str, Pattern(r"^[0-9a-f]{12}$")]
JoinTokenId = Annotated[str, Pattern(r"^[0-9a-f]{32}$")]
CLAIM_BYTES: Final = 16
Claim = Annotated[bytes, Length(CLAIM_BYTES, 64)]


class QuorumOfficer(Shape, frozen=True, kw_only=True):
    name: Annotated[str, Length(1, 40), Pattern(r"^[A-Za-z0-9][A-Za-z0-9_.@-]*$")]
    public_key: Annotated[bytes, Length(1, 256)]
    """EC P-256 (SubjectPublicKeyInfo, DER)."""


class SetQuorumRequest(Shape, frozen=True, kw_only=True):
    threshold: Annotated[int, Range(0, OFFICERS_MAX)]
    """The number of officers who must approve. 0, without officers, turns the quorum off."""
    officers: Annotated[tuple[QuorumOfficer, ...], Length(0, OFFICERS_MAX)] | None = None
    valid_seconds: Annotated[int, Range(APPROVAL_S_MIN, APPROVAL_S_MAX)] | None = None
    """The time within which a request must be approved and used. The default is 1,800."""


class SetQuorumResponse(Shape, frozen=True, kw_only=True):
    """The quorum is set, and all other approval requests have ended."""

    threshold: int
    officers: tuple[str, ...]
    """Their names, with the fingerprints of their keys."""


class GetApprovalRequestRequest(Shape, frozen=True, kw_only=True):
    approval_request_id: ApprovalRequestId


class GetApprovalRequestResponse(Shape, frozen=True, kw_only=True):
    request: bytes
    """The statement that officers sign (formats.md, "Approvals")."""


class OfficerSignature(Shape, frozen=True, kw_only=True):
    public_key: Annotated[bytes, Length(1, 256)]
    signature: Annotated[bytes, Length(1, 80)]


class SubmitApprovalsRequest(Shape, frozen=True, kw_only=True):
    approval_request_id: ApprovalRequestId
    signatures: Annotated[tuple[OfficerSignature, ...], Length(1, 2 * OFFICERS_MAX)]
    """All the signatures that the request needs."""


class SubmitApprovalsResponse(Shape, frozen=True, kw_only=True):
    """The call that opened the request can now succeed once."""

    fingerprints: tuple[str, ...]
    """Those of the keys that have signed."""


class ApprovalRequestEntry(Shape, frozen=True, kw_only=True):
    approval_request_id: str
    description: str
    """Its beginning, if it is long."""
    expires: UnixSeconds
    is_approved: bool


class CustodyChange(Shape, frozen=True, kw_only=True):
    time: UnixSeconds
    description: str
    """Its beginning, if it is long."""
    caller: str
    """An access key's id or a person, with the source address; or a node."""
    approved_by: tuple[str, ...] = ()


class CustodyChanges(Shape, frozen=True, kw_only=True):
    """One kind of change to the custody of the region's keys, within the last 30 days."""

    event: str
    """The name in the audit trail."""
    age_seconds: float
    """The age of the newest."""
    count: int
    has_more: bool = False
    """Whether there were more than `count`, which only the audit trail has."""
    changes: tuple[CustodyChange, ...]
    """The newest comes first. NodeStatus has only that one."""


class CustodyStatus(Shape, frozen=True, kw_only=True):
    threshold: int
    """The number of officers who must approve a custody operation. 0 if the region has no quorum."""
    officers: tuple[QuorumOfficer, ...] = ()
    valid_seconds: int
    changes: tuple[CustodyChanges, ...] = ()
    """The most recent kind comes first."""


class DescribeCustodyRequest(Shape, frozen=True, kw_only=True):
    """Needs region version 5. Earlier changes are only in the audit trail."""


class DescribeCustodyResponse(CustodyStatus, frozen=True, kw_only=True):
    requests: tuple[ApprovalRequestEntry, ...] = ()


class ListJoinTokensRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: JoinTokenId | None = None
    """The previous response's `next_marker`."""


class JoinTokenEntry(Shape, frozen=True, kw_only=True):
    token_id: str
    az: str
    role: str
    expires: UnixSeconds
    issued_by: str | None = None
    """The id of an access key. Absent for a token from before region version 5."""
    person: str | None = None
    """The id of the person whose login led to it."""
    used_by: str | None = None
    """The node that has joined with it."""


class ListJoinTokensResponse(Shape, frozen=True, kw_only=True):
    tokens: tuple[JoinTokenEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""
