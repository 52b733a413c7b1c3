"""The last use of each key on this node, in memory.

Every key use updates it, so an entry holds only values that already exist. The event id is computed on demand.
"""

from typing import Final

from keycluster.cluster.schema.keys.last_use import MATERIAL_MARK, KeyUseRecord
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.node.kms.audit.cloudtrail import event_at

USES: Final = frozenset(
    name for name, operation in OPERATIONS.items() if operation.plane is Plane.DATA and operation.key_states is not None
) - {"GetPublicKey"}
"""The operations that count as using a key, as in AWS: those that compute with its key material."""
MATERIALS_PER_KEY_MAX: Final = 1_024
"""Limits one key's unreported materials. A tenant's HSMs could name a new one in every response."""

Use = tuple[int, str, str, str, int]
"""A key use: cluster time, operation, request id, and the audit record's account and number."""


def key_id_in(name: str) -> KeyId:
    """Returns the name under which the region stores an entry of `KeyUses.noted`: an ARN becomes a key id."""
    return KeyId(name.rpartition("/")[2])


class KeyUses:
    """The key uses of this process that the region may not know about yet."""

    def __init__(self, incarnation: str = "") -> None:
        """`incarnation` identifies this run of the process, as in its audit records. Event ids depend on it."""
        self._incarnation = incarnation
        self.noted: dict[str, Use] = {}
        """The last use of each key, by ARN, of each material, by ARN and id, and of each role and permanent access key,
        by id. `AuditRecorder.note` adds entries; `KeyUseReporter` removes reported ones."""
        self._material_names: dict[str, tuple[tuple[str | bytes, str], ...]] = {}
        """By key ARN, its materials with their names in `noted`. It saves each request a hash. With a dictionary for
        each key, the garbage collector would have one more object to scan."""

    def note_material(self, arn: str, material: str | bytes, use: Use) -> None:
        """Notes the use of a material, given its `KeyMaterialId` or the id of its backing key."""
        names = self._material_names.get(arn, ())
        for known, name in names:
            if known == material:
                self.noted[name] = use
                return
        if len(names) < MATERIALS_PER_KEY_MAX:
            text = material if isinstance(material, str) else key_material_id(key_id_in(arn), material)
            name = f"{arn}{MATERIAL_MARK}{text}"
            self._material_names[arn] = (material, name), *names
            self.noted[name] = use

    def forget(self, name: str) -> None:
        self.noted.pop(name, None)
        arn, is_material, _ = name.partition(MATERIAL_MARK)
        if is_material:
            names = tuple(one for one in self._material_names.pop(arn, ()) if one[1] != name)
            if names:
                self._material_names[arn] = names

    def last_of_materials(self, arn: str) -> dict[bytes, KeyUseRecord]:
        """Returns the unreported last uses of the key's materials, by material id."""
        names = self._material_names.get(arn, ())
        return {bytes.fromhex(name.partition(MATERIAL_MARK)[2]): self.record(self.noted[name]) for _, name in names}

    def last(self, arn: str) -> KeyUseRecord | None:
        """Returns the key's last use, or None if this node hasn't used it since its last report."""
        use = self.noted.get(arn)
        return None if use is None else self.record(use)

    def record(self, use: Use) -> KeyUseRecord:
        """Converts a use to the record that the region stores."""
        time, operation, request_id, account, number = use
        event = event_at(self._incarnation, account, number)
        return KeyUseRecord(ClusterTime(time), operation, event, bytes.fromhex(request_id.replace("-", "")))
