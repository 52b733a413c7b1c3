"""The row and the command for a copy of the nodes' shared settings. Only a restore reads it."""

from typing import ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import size_only, unaudited_internal
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load


class SettingsRecord(Record, frozen=True):
    settings: str  # A JSON object with some tables of the leader's configuration.
    variables: tuple[tuple[str, str], ...]  # They locate the buckets, and have no credentials.


def load_settings(state: StateReader) -> SettingsRecord | None:
    return load(state, Table.SETTINGS, ONLY_ROW, SettingsRecord)


class RecordSettings(Body, frozen=True, tag=174):
    """Internal: replaces the copy with the leader's settings."""

    since: ClassVar[int] = features.SHARED_SETTINGS.since

    record: SettingsRecord


DECLARATIONS: Final = (unaudited_internal(RecordSettings, grows=False, cost=size_only),)
