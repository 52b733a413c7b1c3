"""Tracks which nodes have drained their audit spools, and queues the incidents that the audit trail must report."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.audit.spools import (
    ForgetIncident,
    IncidentKind,
    IncidentRecord,
    ReportDelivery,
    ReportSpool,
    RequestDrain,
    incident_row,
    load_spool,
)
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.records import StateWriter, Table, store
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.members import MemberRecord, MemberState, load_member, member_row
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import ClusterTime, NodeId
from keycluster.cluster.wire.errors import ConflictException, NotFoundException, ValidationException


def request_drain(transition: Transition, body: RequestDrain) -> None:
    member = load_member(transition.state, body.node)
    if member is None or member.state is not MemberState.REMOVING:
        raise ConflictException("Only a node that is being removed is asked to drain its spool")
    spool = replace(load_spool(transition.state, body.node), must_drain=body.must_drain)
    store(transition.state, Table.AUDIT_SPOOLS, member_row(body.node), spool)


def report_spool(transition: Transition, body: ReportSpool) -> None:
    _update_spool(transition.state, body.node, is_drained=body.is_drained)


def report_delivery(transition: Transition, body: ReportDelivery) -> None:
    if not all(0 <= number <= TIME_MAX for number in (body.until, body.era, body.deliver_seconds)):
        raise ValidationException("The command's delivery report is malformed")
    until, last = min(body.until, transition.now), load_spool(transition.state, body.node)
    if body.has_losses:
        times = *(last.damaged or ()), last.delivered_until, transition.now
        _update_spool(transition.state, body.node, damaged=(min(times), max(times)))
    _update_spool(
        transition.state, body.node, delivered_until=until, era=body.era, deliver_seconds=body.deliver_seconds
    )


def _update_spool(state: StateWriter, node: NodeId, **fields: object) -> None:
    member = load_member(state, node)
    if member is None or member.state is MemberState.REMOVED:
        raise NotFoundException(f"There is no node {node}")
    store(state, Table.AUDIT_SPOOLS, member_row(node), replace(load_spool(state, node), **fields))


def forget_incident(transition: Transition, body: ForgetIncident) -> None:
    if not 0 <= body.incident.time <= TIME_MAX:
        raise ValidationException("The command's incident is malformed")
    transition.state.delete(Table.AUDIT_INCIDENTS, incident_row(body.incident))


def note_removal(state: StateWriter, member: MemberRecord) -> None:
    """Records a gap in the audit trail if a member leaves without draining its spool.

    A node that was never in Raft's membership has never served a request, so it leaves no gap.
    """
    clock, spool = load_clock(state), load_spool(state, member.node)
    if clock is not None and member.role is not None and not spool.is_drained:
        _note(state, IncidentRecord(IncidentKind.GAP, clock.time, member.node))
        if region_version(state) >= features.DELIVERY_REPORTS.since:
            store(state, Table.AUDIT_SPOOLS, member_row(member.node), replace(spool, lost_at=clock.time))


def note_confirmed_restore(state: StateWriter, restored: ClusterTime) -> None:
    _note(state, IncidentRecord(IncidentKind.FORK, restored))


def _note(state: StateWriter, incident: IncidentRecord) -> None:
    if region_version(state) >= features.AUDIT_DRAINS.since:
        store(state, Table.AUDIT_INCIDENTS, incident_row(incident), incident)


HANDLERS: Final[Handlers] = {
    RequestDrain: request_drain,
    ReportSpool: report_spool,
    ReportDelivery: report_delivery,
    ForgetIncident: forget_incident,
}
