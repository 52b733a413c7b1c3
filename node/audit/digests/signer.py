"""A node's part in signing the audit trail: it announces its own files, and makes digests of all files if it leads."""

from pathlib import Path

import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Environment, ObjectStore
from keycluster.cluster.types import NodeId
from keycluster.node.audit.digests.announcements import FileAnnouncer
from keycluster.node.audit.digests.content import TrailPlace
from keycluster.node.audit.digests.writer import DigestWriter
from keycluster.node.consensus.interface import Consensus


class TrailSigner:
    """One node's. Restarting it loses nothing."""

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
        """`folder`: the spool's. `store` is what `place` names."""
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
        """Runs until cancelled. Neither part waits for the other: the store may hang."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.announcements.run)
            nursery.start_soon(self.digests.run)
            task_status.started()
