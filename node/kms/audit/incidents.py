"""Records incidents that affect the trail itself, and has them signed without waiting for the next digest.

`apply` registers them (`cluster/state_machine/audit/spools.py`), and `audit verify` reads them
(`keycluster/trail/checking/incidents.py`).
"""

from hashlib import sha256
from typing import Final

import trio

from keycluster.cluster.schema.audit.spools import (
    ForgetIncident,
    IncidentKind,
    IncidentRecord,
    incident_row,
    oldest_incident,
)
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.audit.journal import EVENT_ID_BYTES
from keycluster.cluster.types import AccountId, NodeId
from keycluster.node.kms.audit.completeness import delivered_until
from keycluster.node.kms.audit.delivery import Delivery
from keycluster.node.kms.audit.digests.content import FORK, GAP, iso_time
from keycluster.node.kms.audit.digests.signer import TrailSigner
from keycluster.node.kms.audit.packing import NOBODY
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import RecordNotDurable
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher

RETRY_S: Final = 10.0
IDLE_S: Final = 3600.0
POLL_S: Final = 0.05
_LABEL: Final = b"keycluster/event/1/incident"


class IncidentRecorder:
    """The actor that records incidents, on the leader. If two leaders record one, both use the same event id."""

    def __init__(
        self, *, node: NodeId, consensus: Consensus, trail: AuditRecorder, delivery: Delivery, signer: TrailSigner
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._trail = trail
        self._delivery = delivery
        self._signer = signer
        self._noted: IncidentRecord | None = None
        """The incident whose record is already in this node's spool."""
        self._alarm = TableWatcher(Table.AUDIT_INCIDENTS)
        consensus.subscribe(self._alarm)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            incident = oldest_incident(self._consensus.view)
            if incident is not None and self._consensus.leader == self._node:
                await self._record(incident)
            await self._alarm.wait(IDLE_S if incident is None else RETRY_S)

    async def until_recorded(self, seconds_max: float) -> None:
        """Waits until no incident is pending, for at most `seconds_max`."""
        with trio.move_on_after(seconds_max):
            while oldest_incident(self._consensus.view) is not None:  # noqa: ASYNC110  # Rare, and brief.
                await trio.sleep(POLL_S)

    async def _record(self, incident: IncidentRecord) -> None:
        now = self._consensus.cluster_time()
        if now is None:
            return
        if incident != self._noted:
            self._noted = incident
            event = sha256(_LABEL + incident_row(incident)).digest()[:EVENT_ID_BYTES]
            if incident.kind is IncidentKind.GAP:
                name, shown = GAP, {"NodeId": incident.node, "RemovedAt": iso_time(incident.time)}
                if until := delivered_until(self._consensus.view, NodeId(incident.node)):
                    shown["DeliveredUntil"] = iso_time(until)
            else:
                name, shown = FORK, {"RestoredAt": iso_time(incident.time)}
            self._trail.note_region_event(name, event=event, time=now, shown=shown)
        try:
            await self._trail.kept()
            is_announced = await self._delivery.flush() and await self._signer.announcements.tell()
        except RecordNotDurable, OSError:
            return
        if is_announced and await self._signer.digests.sign_now(AccountId(NOBODY)):
            await carry_out(self._consensus, self._node, ForgetIncident(incident))
