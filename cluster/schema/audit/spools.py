"""Rows and commands that track how far each node has delivered its audit records."""

from collections.abc import Iterator
from enum import IntEnum
from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import read, size_only, unaudited_internal
from keycluster.cluster.schema.operation import operator_operation
from keycluster.cluster.schema.records import SCAN_ROWS, Record, StateReader, Table, decode_record, load
from keycluster.cluster.schema.region.members import member_row
from keycluster.cluster.types import ClusterTime, NodeId
from keycluster.cluster.versions import Since


class SpoolRecord(Record, frozen=True):
    """The state of a node's audit spool. The row outlives the node's membership."""

    must_drain: bool = False  # The leader is about to remove the node, which therefore doesn't serve.
    is_drained: bool = False  # The node doesn't serve, and has delivered and announced all of its records.
    delivered_until: Annotated[ClusterTime, Since(5)] = ClusterTime(0)  # These three are the last `ReportDelivery`.
    era: Annotated[int, Since(5)] = 0
    deliver_seconds: Annotated[int, Since(5)] = 0
    lost_at: Annotated[ClusterTime, Since(5)] = ClusterTime(0)  # The time at which the node was removed undrained.
    damaged: Annotated[tuple[int, int] | None, Since(5)] = None  # The period that covers all losses to a damaged spool.


class IncidentKind(IntEnum):
    GAP = 1  # A node left without draining its spool.
    FORK = 2  # An operator confirmed a restore.


class IncidentRecord(Record, frozen=True):
    """An event that affects the audit trail itself. It stays until its record is delivered and signed."""

    kind: IncidentKind
    time: ClusterTime  # The time of the removal or the restore.
    node: str = ""  # The removed node, if the incident is a gap.


class RequestDrain(Body, frozen=True, tag=85):
    """The leader asks a node to stop serving and drain its spool, as the last step before its removal."""

    since: ClassVar[int] = features.AUDIT_DRAINS.since
    is_deferrable: ClassVar[bool] = True

    node: NodeId
    must_drain: bool = True  # False cancels the request, because the removal has to wait after all.


class ReportSpool(Body, frozen=True, tag=86):
    """A node reports that its spool is drained, or that it serves again."""

    since: ClassVar[int] = features.AUDIT_DRAINS.since
    is_deferrable: ClassVar[bool] = True

    node: NodeId
    is_drained: bool


class ForgetIncident(Body, frozen=True, tag=87):
    """Deletes an incident's row, once its audit record is in the trail."""

    since: ClassVar[int] = features.AUDIT_DRAINS.since

    incident: IncidentRecord


class ReportDelivery(Body, frozen=True, tag=88):
    """A node reports that the audit store has all of its records from before `until`."""

    since: ClassVar[int] = features.DELIVERY_REPORTS.since
    is_deferrable: ClassVar[bool] = True

    node: NodeId
    until: ClusterTime
    era: int  # The era of cluster time in which the node measured `until`.
    deliver_seconds: int  # The node's setting, which determines when its next report is overdue.
    has_losses: bool = False  # Whether it has found damaged records in its spool since its last report.


def load_spool(state: StateReader, node: NodeId) -> SpoolRecord:
    return load(state, Table.AUDIT_SPOOLS, member_row(node), SpoolRecord) or SpoolRecord()


def drained_nodes(state: StateReader) -> Iterator[str]:
    after: bytes | None = None
    while rows := state.scan(Table.AUDIT_SPOOLS, after=after, limit=SCAN_ROWS):
        yield from (row.decode() for row, spool in rows if decode_record(spool, SpoolRecord).is_drained)
        after = rows[-1][0]


def incident_row(incident: IncidentRecord) -> bytes:
    return incident.time.to_bytes(8, "big") + incident.node.encode()


def oldest_incident(state: StateReader) -> IncidentRecord | None:
    rows = state.scan(Table.AUDIT_INCIDENTS, limit=1)
    return decode_record(rows[0][1], IncidentRecord) if rows else None


DECLARATIONS: Final = (
    read(
        operator_operation(
            "DeliverAuditRecords",
            "Delivers one node's audit spool now. `client.at(node)` selects the node.",
            custody=False,
            scopes=(),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
    unaudited_internal(RequestDrain, grows=False, cost=size_only),
    unaudited_internal(ReportSpool, grows=False, cost=size_only),
    unaudited_internal(ReportDelivery, grows=False, cost=size_only),
    unaudited_internal(ForgetIncident, grows=False, cost=size_only),
)
