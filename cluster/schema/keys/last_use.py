"""The rows, command and operation for a key's last use."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import read, size_only, unaudited_internal
from keycluster.cluster.schema.keys.records import key_row
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.cluster.wire.errors import DependencyTimeoutException


class KeyUseRecord(Record, frozen=True):
    """The last successful cryptographic operation with a key that any node has reported. Deleted with the key."""

    time: ClusterTime
    operation: str
    event: bytes  # 16 bytes: the id of its audit record.
    request: bytes = b""  # 16 bytes: the request id that the caller received. Empty if there was none.


def load_key_use(state: StateReader, key_id: KeyId) -> KeyUseRecord | None:
    return load(state, Table.KEY_USES, key_row(key_id), KeyUseRecord)


class NoteKeyUses(Body, frozen=True, tag=84):
    """Internal: reports when a node last used these keys."""

    since: ClassVar[int] = features.KEY_LAST_USE.since
    is_deferrable: ClassVar[bool] = True

    uses: tuple[tuple[KeyId, KeyUseRecord], ...]


DECLARATIONS: Final = (
    read(
        kms_operation(
            "GetKeyLastUsage",
            "Returns the time, operation and event id of a key's last use. It can be about an hour behind.",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        recorded=("key_id",),
        resources=("key_id",),
    ),
    unaudited_internal(NoteKeyUses, grows=True, cost=size_only),
)
