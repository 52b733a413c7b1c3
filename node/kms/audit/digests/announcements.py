"""Announces this node's delivered files to the region, so that the next digests list them.

    audit/<hash of the content>.files    stored files that may not have been announced yet

An announcement is written to disk before delivery deletes the records. So the region learns of every file, even if it
has no leader at the moment. Duplicate announcements are harmless.
"""

from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from itertools import batched
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.schema.audit.digests import AnnouncedFile, AnnounceFiles
from keycluster.cluster.state_machine.audit.digests import FILES_PER_COMMAND_MAX
from keycluster.cluster.types import AccountId, ClusterTime, NodeId
from keycluster.node.kms.audit.digests.content import TrailPlace
from keycluster.node.kms.audit.packing import PackedFile
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out

SUFFIX: Final = ".files"
TRY_AGAIN_S: Final = 5.0

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(tuple[AnnouncedFile, ...])

log = structlog.get_logger(__name__)


class FileAnnouncer:
    """A durable outbox for this node's announcements. `folder` is the spool's directory."""

    def __init__(self, *, folder: Path, disk: Disk, place: TrailPlace, node: NodeId, consensus: Consensus) -> None:
        self._folder = folder
        self._disk = disk
        self._place = place
        self._node = node
        self._consensus = consensus
        self._comes = trio.Event()
        self._turn = trio.Lock()
        self._told: Path | None = None
        """An announcement that is committed but not yet deleted. Proposing it again would list its files twice."""

    async def announce(self, files: Sequence[PackedFile]) -> None:
        """Writes an announcement to disk, which guarantees that the region will learn of these files."""
        if not files:
            return
        content = _ENCODER.encode(tuple(map(self._announced, files)))
        path = self._folder / f"{sha256(content).hexdigest()[:32]}{SUFFIX}"
        await self._disk.run(partial(self._disk.replace, path, content))
        self._comes.set()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Proposes pending announcements until cancelled."""
        task_status.started()
        while True:
            self._comes = trio.Event()
            try:
                is_told = await self.tell()
            except OSError as error:
                log.warning("a disk error delays the announcement of audit files", reason=error.strerror)
                is_told = False
            if is_told:
                await self._comes.wait()
            else:
                await trio.sleep(TRY_AGAIN_S)

    async def tell(self) -> bool:
        """Proposes all pending announcements, and returns whether all were committed. Raises OSError."""
        async with self._turn:
            for name in await self._disk.run(partial(self._disk.list, self._folder)):
                if name.endswith(SUFFIX) and not await self._tell_of(self._folder / name):
                    return False
        return True

    async def _tell_of(self, path: Path) -> bool:
        content = await self._disk.run(partial(self._disk.read, path))
        try:
            files = _DECODER.decode(content or b"")
        except msgspec.DecodeError, UnicodeDecodeError:
            # The files are still in the store, and verification will report that no digest lists them.
            log.warning("an announcement of audit files is damaged", file=path.name)
            files = ()
        if path == self._told:
            files = ()
        for batch in batched(files, FILES_PER_COMMAND_MAX):
            if not await carry_out(self._consensus, self._node, AnnounceFiles(batch)):
                return False
        self._told = path
        await self._disk.run(partial(self._disk.remove, path))
        self._told = None
        return True

    def _announced(self, file: PackedFile) -> AnnouncedFile:
        return AnnouncedFile(
            account=AccountId(file.account),
            bucket=self._place.bucket,
            name=self._place.prefix + file.name,
            sha256=bytes.fromhex(file.sha256),
            oldest=ClusterTime(file.oldest),
            newest=ClusterTime(file.newest),
        )
