"""Tells the region of the files that this node has delivered, so that the next digests name them.

    audit/<hash of the content>.files    files that are in the store, and that the region may not know yet

An announcement is on the disk before delivery forgets the records. So the region learns of every file, also if it has
no leader now, or stays in version 1 until all nodes are upgraded. One that is made twice does no harm.
"""

from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.environment import Disk
from keycluster.cluster.schema.commands import AnnouncedFile, AnnounceFiles
from keycluster.cluster.schema.records import region_version
from keycluster.cluster.state_machine.apply_audit import FILES_PER_COMMAND_MAX
from keycluster.cluster.types import AccountId, ClusterTime, NodeId
from keycluster.node.audit.digests.content import TrailPlace
from keycluster.node.audit.packing import PackedFile
from keycluster.node.consensus.interface import Consensus
from keycluster.node.consensus.proposing import carry_out

SUFFIX: Final = ".files"
TRY_AGAIN_S: Final = 5.0

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(tuple[AnnouncedFile, ...])

log = structlog.get_logger(__name__)


class FileAnnouncer:
    """One node's. `folder` is the spool's."""

    def __init__(self, *, folder: Path, disk: Disk, place: TrailPlace, node: NodeId, consensus: Consensus) -> None:
        self._folder = folder
        self._disk = disk
        self._place = place
        self._node = node
        self._consensus = consensus
        self._comes = trio.Event()
        self._turn = trio.Lock()
        self._told: Path | None = None
        """An announcement that the region knows, until it is removed. Told again, it would name its files twice."""

    async def announce(self, files: Sequence[PackedFile]) -> None:
        """Returns once it is sure that the region will learn of these files."""
        if not files:
            return
        content = _ENCODER.encode(tuple(map(self._announced, files)))
        path = self._folder / f"{sha256(content).hexdigest()[:32]}{SUFFIX}"
        await self._disk.run(partial(self._disk.replace, path, content))
        self._comes.set()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Tells the region of what is announced, until cancelled."""
        task_status.started()
        while True:
            self._comes = trio.Event()
            try:
                is_told = await self.tell()
            except OSError as error:
                log.warning("announcements of audit files wait for the disk", reason=error.strerror)
                is_told = False
            if is_told:
                await self._comes.wait()
            else:
                await trio.sleep(TRY_AGAIN_S)

    async def tell(self) -> bool:
        """Returns whether the region knows all files by now. Raises OSError."""
        if region_version(self._consensus.view) < AnnounceFiles.since:
            return False
        async with self._turn:
            for name in await self._disk.run(partial(self._disk.list, self._folder)):
                if name.endswith(SUFFIX) and not await self._tell_of(self._folder / name):
                    return False
        return True

    async def _tell_of(self, path: Path) -> bool:
        content = await self._disk.run(partial(self._disk.read, path))
        try:
            files = _DECODER.decode(content or b"")
        except (msgspec.DecodeError, UnicodeDecodeError):
            # The files are in the store all the same, and whoever checks the trail sees that no digest names them.
            log.warning("an announcement of audit files is damaged", file=path.name)
            files = ()
        if path == self._told:
            files = ()
        for begin in range(0, len(files), FILES_PER_COMMAND_MAX):
            command = AnnounceFiles(files[begin : begin + FILES_PER_COMMAND_MAX])
            if not await carry_out(self._consensus, self._node, command):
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
