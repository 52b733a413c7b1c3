"""Records a running node's change of seals in the region's trail."""

from keycluster.cluster.environment import Clock
from keycluster.node.common.seals.server import EVENT_NAME, SealChange
from keycluster.node.kms.audit.cloudtrail import OPERATORS, REPLICATED
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.spool import RecordNotDurable
from keycluster.node.kms.upkeep.consensus.interface import Consensus


async def record_seal_change(trail: AuditRecorder, consensus: Consensus, clock: Clock, change: SealChange) -> bool:
    """Returns whether the record is durable. It needs no leader."""
    details = {
        "stage": change.stage,
        "seals": change.seals,
        "userId": change.user_id,
        "processId": change.process_id,
        "invokedBy": change.invoked_by,
    }
    shown = {REPLICATED: {"eventSource": OPERATORS, "responseElements": details}}
    trail.note_region_event(EVENT_NAME, event=b"", time=consensus.cluster_time() or clock.wall(), shown=shown)
    try:
        await trail.kept()
    except RecordNotDurable:
        return False
    return True
