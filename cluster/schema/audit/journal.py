"""The rows and command for the journal of writes that have no audit record yet."""

from typing import Annotated, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import size_only, unaudited_internal
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.versions import Since

REGION_TRAIL: Final = ""
"""Stands for an account in the audit records that belong to the region itself."""
REGION_ACCOUNT: Final = "000000000000"
"""The account id in the names of those records' files."""


class ChangeRecord(Record, frozen=True):
    """A committed write in the journal. The row stays until the write's audit record is on a node's disk."""

    time: ClusterTime
    key: str
    """The ARN of the affected key, or empty if the write didn't affect a key."""
    command: bytes
    """The encoded command, as stored in the log."""
    resources: Annotated[tuple[str, ...], Since(3)] = ()
    """A copy of `Receipt.resources`."""
    response: Annotated[bytes, Since(3)] = b""
    """A copy of `Outcome.ok`."""
    unique_ids: Annotated[tuple[tuple[str, str], ...], Since(4)] = ()
    """A copy of `Receipt.unique_ids`."""
    era: Annotated[int, Since(4)] = 0
    trails: Annotated[tuple[str, ...], Since(5)] = ()
    """A copy of `Receipt.trails`."""
    approved_by: Annotated[tuple[str, ...], Since(8)] = ()
    """A copy of `Receipt.approved_by`."""


def load_change(state: StateReader, event_id: bytes) -> ChangeRecord | None:
    return load(state, Table.CHANGES, event_id, ChangeRecord)


class ForgetChanges(Body, frozen=True, tag=36):
    """Internal: deletes the journal rows of the writes in `events`, whose audit records are now on a node's disk."""

    since: ClassVar[int] = features.AUDIT_JOURNAL.since
    is_deferrable: ClassVar[bool] = True

    events: tuple[bytes, ...]


DECLARATIONS: Final = (unaudited_internal(ForgetChanges, grows=False, cost=size_only),)
