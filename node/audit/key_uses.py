"""The last use of each key at this node, in memory.

Every answer notes one, so a note has only what is there already. The event id is computed when somebody wants to know.
"""

from typing import Final

from keycluster.cluster.schema.operations import OPERATIONS, Plane
from keycluster.cluster.schema.records import KeyUseRecord
from keycluster.cluster.types import ClusterTime
from keycluster.node.audit.cloudtrail import event_at

USES: Final = frozenset(
    name for name, operation in OPERATIONS.items() if operation.plane is Plane.DATA and operation.key_states is not None
) - {"GetPublicKey"}
"""The operations that count as a key's use, as at AWS: those that calculate with its material."""

Use = tuple[int, str, str, str, int]
"""Cluster time, operation, request id; account and number of the audit record."""


class KeyUses:
    """One life of one node."""

    def __init__(self, incarnation: str = "") -> None:
        """`incarnation`: the one that the audit records name."""
        self._incarnation = incarnation
        self.noted: dict[str, Use] = {}
        """By the ARNs of the keys. `AuditRecorder.note` adds them, and `KeyUseReporter` removes what the region
        knows."""

    def last(self, arn: str) -> KeyUseRecord | None:
        """None if this node hasn't used the key, or has told the region since."""
        use = self.noted.get(arn)
        return None if use is None else self.record(use)

    def record(self, use: Use) -> KeyUseRecord:
        """The use as the region keeps it."""
        time, operation, request_id, account, number = use
        event = event_at(self._incarnation, account, number)
        return KeyUseRecord(ClusterTime(time), operation, event, bytes.fromhex(request_id.replace("-", "")))
