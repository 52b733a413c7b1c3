"""A node's part in signing the audit trail: it announces its own files and, as the leader, writes the digests."""

from pathlib import Path

import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Environment, ObjectStore
from keycluster.cluster.types import NodeId
from keycluster.node.kms.audit.digests.announcements import FileAnnouncer
from keycluster.node.kms.audit.digests.content import TrailPlace
from keycluster.node.kms.audit.digests.writer import DigestWriter
from keycluster.node.kms.upkeep.consensus.interface import Consensus


class TrailSigner:
    """The actor that runs a node's `FileAnnouncer` and `DigestWriter`. It is safe to restart."""

    def __init__(
        self,
        *,
        folder: Path,
        store: ObjectStore,
        place: TrailPlace,
        node: NodeId,
        consensus: Consensus,
        keyring: Keyring,
        environment: Environment,
        every_s: int,
    ) -> None:
        """`folder` is the spool's directory. `store` holds the trail, and `place` is its bucket name and prefix."""
        disk = environment.audit_disk
        self.announcements = FileAnnouncer(folder=folder, disk=disk, place=place, node=node, consensus=consensus)
        self.digests = DigestWriter(
            node=node,
            consensus=consensus,
            keyring=keyring,
            entropy=environment.entropy,
            disk=disk,
            store=store,
            place=place,
            every_s=every_s,
        )

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the announcer and the digest writer until cancelled, in separate tasks because the store may hang."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.announcements.run)
            nursery.start_soon(self.digests.run)
            task_status.started()
