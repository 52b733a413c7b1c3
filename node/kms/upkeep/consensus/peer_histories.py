"""Stores the peers' reports of commands that this node hasn't applied, as evidence for `region recover`.

Only a leader acts on such a report (`cluster/consensus/history.py`), and stops. The operator then recovers another
member. That is a voter that was rolled back too, or the standby, which lacks all that the rolled-back voters have
written since. Without this file, either would pass for complete, and serve revoked keys.
"""

from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from keycluster.cluster.consensus.history import HistoryReport
from keycluster.cluster.environment import Disk
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.schema.region.terms import load_term
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import NodeId
from keycluster.node.kms.upkeep.data_directory import PEER_HISTORIES_NAME

log = structlog.get_logger(__name__)


def is_missed(report: HistoryReport, state: StateReader) -> bool:
    region = load_region(state)
    return report.is_missed(load_term(state, report.newest.term), None if region is None else region.rollback)


def read_reports(data: Path, disk: Disk) -> dict[NodeId, HistoryReport]:
    """Returns each peer's latest report that was ahead of this node. Blocking."""
    try:
        return msgspec.msgpack.decode(disk.read(data / PEER_HISTORIES_NAME) or b"", type=dict[NodeId, HistoryReport])
    except msgspec.DecodeError:
        return {}


class PeerHistories:
    def __init__(self, data: Path, disk: Disk) -> None:
        self._data = data
        self._disk = disk
        self._lock = trio.Lock()

    async def note(self, peer: NodeId, report: HistoryReport, state: StateReader) -> None:
        if not is_missed(report, state):
            return
        try:
            async with self._lock:
                await self._disk.run(partial(self._write, peer, report))
        except (OSError, StoreError) as error:  # A member with a full disk must still reach its peers.
            log.warning("a peer's history can't be stored", peer=peer, reason=str(error))

    def _write(self, peer: NodeId, report: HistoryReport) -> None:
        reports = read_reports(self._data, self._disk) | {peer: report}
        self._disk.replace(self._data / PEER_HISTORIES_NAME, msgspec.msgpack.encode(reports))
