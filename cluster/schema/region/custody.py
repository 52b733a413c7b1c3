"""The rows, commands and operations for the region's quorum, and for its record of custody changes.

docs/internals/decisions/custody.md has the rules C1 to C8, which the code cites.
"""

from typing import Any, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.crypto.approvals import fingerprint, request_id
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import AfterRestore, Effect, SentBy, audited_internal, read, size_only, write
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, SCAN_ROWS, Record, StateReader, Table, decode_record, load
from keycluster.cluster.types import SECOND, ClusterTime, RunningTime
from keycluster.cluster.wire.approvals import ApprovalRequest, Quorum
from keycluster.cluster.wire.errors import NotFoundException

REQUESTS_MAX: Final = 32
"""The approval requests that a region keeps. A further one replaces the oldest."""
CHANGES_MAX: Final = 20
"""The changes of one kind that a region keeps."""
SUMMARY_CHARACTERS_MAX: Final = 300


class Moment(Record, frozen=True):
    """A point in both cluster time, which can be set back, and running time, which stands still without a leader."""

    time: ClusterTime
    running_ns: RunningTime

    def seconds_after(self, earlier: Moment) -> int:
        return max(self.time - earlier.time, self.running_ns - earlier.running_ns) // SECOND


class QuorumRecord(Record, frozen=True):
    quorum: Quorum


def load_quorum(state: StateReader) -> Quorum:
    """Returns the region's quorum, whose threshold is 0 if it has none."""
    record = load(state, Table.QUORUM, ONLY_ROW, QuorumRecord)
    return Quorum() if record is None else record.quorum


class ApprovalRequestRecord(Record, frozen=True):
    """A command that was rejected for lack of approval. The row is deleted when the command succeeds."""

    request: ApprovalRequest  # It has one challenge.
    params_hash: bytes
    opened: Moment
    approved_by: tuple[str, ...] = ()  # The officers' names, once enough of them have signed.

    @property
    def description(self) -> str:
        return self.request.challenges[0].command

    def is_open(self, now: Moment) -> bool:
        return now.seconds_after(self.opened) < self.request.challenges[0].quorums[0].valid_s


def load_requests(state: StateReader) -> dict[bytes, ApprovalRequestRecord]:
    """Returns the approval requests by the keys of their rows, oldest first. Some may have expired."""
    rows = state.scan(Table.APPROVAL_REQUESTS, limit=SCAN_ROWS)
    return {row: decode_record(stored, ApprovalRequestRecord) for row, stored in rows}


def find_request(state: StateReader, wanted_id: str, now: Moment) -> tuple[bytes, ApprovalRequestRecord]:
    """Returns an open approval request, with the key of its row. Raises NotFoundException."""
    for row, record in load_requests(state).items():
        if record.is_open(now) and request_id(record.request) == wanted_id:
            return row, record
    raise NotFoundException("The approval request is unknown, used or expired: run its command again")


class CustodyChangeRecord(Record, frozen=True):
    moment: Moment
    summary: str
    caller: str
    approved_by: tuple[str, ...]


class CustodyHistory(Record, frozen=True):
    """The latest changes of one kind. With a row for each kind, a flood of one kind can't displace another (C8)."""

    changes: tuple[CustodyChangeRecord, ...] = ()  # The newest comes first.
    displaced: Moment | None = None  # That of the newest change that no longer fits.


def summary_of(description: str) -> str:
    return description if len(description) <= SUMMARY_CHARACTERS_MAX else f"{description[:SUMMARY_CHARACTERS_MAX]}..."


class SetQuorum(Body, frozen=True, tag=75):
    """Turns the quorum on or off, or replaces it. Both the present and the new quorum must approve."""

    since: ClassVar[int] = features.CUSTODY.since

    quorum: Quorum


class SubmitApprovals(Body, frozen=True, tag=76):
    since: ClassVar[int] = features.CUSTODY.since

    approval_request_id: str
    signatures: tuple[tuple[bytes, bytes], ...]  # Each officer's public key and signature.


class RecoverQuorum(Body, frozen=True, tag=77):
    """Internal: replaces the quorum without approval, for someone who has a member's disk and seal."""

    since: ClassVar[int] = features.CUSTODY.since

    quorum: Quorum


def officer_labels(quorum: Quorum) -> tuple[str, ...]:
    return tuple(f"{each.name} (key {fingerprint(each.public_key)})" for each in quorum.officers)


def _quorum_details(body: SetQuorum | RecoverQuorum) -> dict[str, Any]:
    return {"Threshold": body.quorum.threshold, "Officers": officer_labels(body.quorum)}


_SET_AGAIN: Final = AfterRestore(
    Effect.BOTH,
    has_steps=False,
    advice="the backup's quorum, or none, applies again: run `keycluster region quorum recover` on a node",
)

DECLARATIONS: Final = (
    read(
        operator_operation(
            "DescribeCustody",
            "Returns the quorum, the open approval requests, and the custody changes of the last 30 days.",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
    write(
        SetQuorum,
        operator_operation(
            "SetQuorum",
            "Sets the officers who must approve custody operations.",
            custody=True,
            scopes=(),
            shown=("Threshold", "Officers"),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"threshold": lambda body: body.quorum.threshold, "valid_seconds": lambda body: body.quorum.valid_s},
        resources=(),
        details=_quorum_details,
        restore=_SET_AGAIN,
    ),
    read(
        operator_operation(
            "GetApprovalRequest",
            "Returns the request that an `ApprovalRequiredException` names, for the officers to sign.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        recorded=("approval_request_id",),
        resources=(),
    ),
    write(
        SubmitApprovals,
        operator_operation(
            "SubmitApprovals",
            "Submits the officers' signatures of an approval request.",
            custody=False,
            scopes=(),
            shown=("Fingerprints",),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={"approval_request_id": lambda body: body.approval_request_id},
        resources=(),
        details=lambda body: {"Fingerprints": [fingerprint(key) for key, _ in body.signatures]},
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    audited_internal(
        RecoverQuorum,
        grows=False,
        cost=size_only,
        custody=True,
        event="RecoverQuorum",
        details=_quorum_details,
        restore=_SET_AGAIN,
    ),
)
