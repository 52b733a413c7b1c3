"""The settings that all nodes of a region should have alike.

A new node copies them from a member. The leader also keeps a copy in the state, from which a restore takes them.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import structlog
import trio

from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.public_address import PublicAddressRecord, load_public_address
from keycluster.cluster.schema.region.settings import RecordSettings, SettingsRecord, load_settings
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.common.settings.toml_file import write_toml
from keycluster.node.kms.config import NodeConfig, config_table
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out

LOOK_EVERY_S: Final = 2.0
_SHARED: Final = {
    "": ("hold_version",),
    "aws": ("certificate", "private_key", "names", "proxies", "drain_seconds"),
    "timing": ("lease_ms", "election_ms", "heartbeat_ms"),
    "audit": ("objects", "sync", "keep_days", "keep_bytes", "deliver_seconds", "digest_seconds"),
    "archive": ("objects", "keep_days"),
}
"""The names in each table. The top-level table has the empty name."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class SharedSettings:
    """A member's settings and environment variables, as a preview of a join has them."""

    settings: str = "{}"
    variables: tuple[tuple[str, str], ...] = ()

    @classmethod
    def of(cls, config: NodeConfig, variables: tuple[tuple[str, str], ...]) -> SharedSettings:
        return cls(json.dumps(shared_tables(config)), variables)


class SettingsRecorder:
    """The actor with which the leader keeps the state's copy of the settings equal to its own."""

    def __init__(self, config: NodeConfig, variables: Callable[[], Mapping[str, str]], consensus: Consensus) -> None:
        self._config = config
        self._settings = json.dumps(shared_tables(config))
        self._variables = variables
        self._consensus = consensus

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        consensus, node = self._consensus, self._config.node
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            if consensus.leader == node:
                own = SettingsRecord(
                    self._settings, tuple(self._variables().items()) if self._config.has_bucket else ()
                )
                if consensus.may_serve() and load_settings(consensus.view) != own:
                    log.info("recording the shared settings")
                    await carry_out(consensus, node, RecordSettings(own))


@dataclass(frozen=True, slots=True)
class FormerSettings:
    """The settings of the region whose backup is restored."""

    tables: dict[str, Any]
    variables: dict[str, str]
    public_address: PublicAddressRecord | None
    is_complete: bool
    """False if the region had recorded only the archive's settings, as it does before version 5."""

    @classmethod
    def of(cls, state: StateReader) -> FormerSettings:
        record, archive = load_settings(state), load_archive(state)
        tables = {} if record is None else read_shared_settings(record.settings)
        if archive is not None:
            tables["archive"] = {"objects": archive.place, "keep_days": archive.keep_days}
        return cls(tables, dict(record.variables if record else ()), load_public_address(state), record is not None)

    def missing_from(self, config: NodeConfig) -> Iterator[str]:
        """Yields each setting that the configuration lacks or has otherwise, as in `archive.keep_days = 90`."""
        own = shared_tables(config)
        for place, names in _SHARED.items():
            former, present = (table.get(place, {}) if place else table for table in (self.tables, own))
            for name in names:
                if name in former and former[name] != present.get(name):
                    yield f"{place}.{write_toml({name: former[name]})}".removeprefix(".").rstrip()


def shared_tables(config: NodeConfig) -> dict[str, Any]:
    return _shared_part(config_table(config))


def read_shared_settings(text: str) -> dict[str, Any]:
    """Returns a preview's settings as a TOML table, without any that a newer release has added. Raises ValueError."""
    table = json.loads(text)
    if not isinstance(table, dict):
        raise ValueError("the settings aren't a JSON object")  # noqa: TRY004  # As for any other malformed text.
    return _shared_part(table)


def _shared_part(table: Mapping[str, Any]) -> dict[str, Any]:
    def chosen(inner: object, names: tuple[str, ...]) -> dict[str, Any]:
        return {name: inner[name] for name in names if name in inner} if isinstance(inner, dict) else {}

    tables = {place: chosen(table.get(place), names) for place, names in _SHARED.items() if place}
    return chosen(table, _SHARED[""]) | {place: inner for place, inner in tables.items() if inner}
