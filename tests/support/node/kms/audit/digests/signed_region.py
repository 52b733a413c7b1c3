"""A region with digests that applies commands immediately, and an in-memory object store that can fail."""

import gzip
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from keycluster.cluster.environment import NO_METADATA, ObjectStore, ObjectTaken
from keycluster.cluster.schema.audit.digests import AnnouncedFile, AnnounceFiles
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.types import AccountId
from keycluster.node.kms.audit.digests.content import FOLDERS
from keycluster.node.kms.audit.digests.writer import DigestWriter
from keycluster.simulations.disk import CrashDisk
from keycluster.simulations.region.environment.entropy import SimEntropy
from tests.support.applying_context import ApplyingContext
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine

HOUR_S = 3600
SPOOL = Path("/data/audit")


class Killed(Exception):
    """Simulates the node's death."""


class MemoryStore:
    """An in-memory `ObjectStore`."""

    def __init__(self) -> None:
        self.objects: dict[str, tuple[bytes, Mapping[str, str]]] = {}
        self.failure: Exception | None = None

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        if self.failure is not None:
            raise self.failure
        if self.objects.setdefault(name, (content, dict(metadata))) != (content, dict(metadata)):
            raise ObjectTaken(name)

    def digests(self) -> list[dict[str, Any]]:
        """All digests, oldest first."""
        names = sorted(name for name in self.objects if "CloudTrail-Digest" in name and name.endswith(".gz"))
        return [json.loads(gzip.decompress(self.objects[name][0])) for name in names]


class SignedRegion(ApplyingContext):
    """A region whose node dies after `kill_after` steps of proposing or storing."""

    def __init__(self) -> None:
        super().__init__(IdentityMachine())
        self.disk = CrashDisk(1)
        self.store = MemoryStore()
        self.kill_after: int | None = None
        self._propose = self.consensus.propose
        self.consensus.propose = self._counted  # type: ignore[method-assign]  # Affects only this instance.

    def maker(self, store: ObjectStore | None = None, **fields: Any) -> DigestWriter:
        """Returns a new digest writer, as after a restart of the leader."""
        fields = {"place": FOLDERS, "entropy": SimEntropy("digests"), "every_s": HOUR_S, **fields}
        return DigestWriter(
            node=self.context.node,
            consensus=self.consensus,
            keyring=self.keyring,
            disk=self.disk.mount(),
            store=store or self.store,
            **fields,
        )

    def announce(self, *numbers: int, account: AccountId = ACCOUNT) -> None:
        now = self.machine.time
        files = [
            AnnouncedFile(account, "keycluster", f"AWSLogs/{number}.json.gz", number.to_bytes(32, "big"), now, now)
            for number in numbers
        ]
        self.machine.ok(AnnounceFiles(tuple(files)), caller=self.machine.region_speaks)

    def steps(self) -> None:
        if self.kill_after is not None:
            self.kill_after -= 1
            if self.kill_after < 0:
                self.kill_after = None
                raise Killed

    async def _counted(self, command: bytes) -> Outcome:
        """Proposes the command. The node can die before or after it is applied."""
        self.steps()
        outcome = await self._propose(command)
        self.steps()
        return outcome


class CountingStore(MemoryStore):
    """A store that lets the node die before or after an object is stored."""

    def __init__(self, region: SignedRegion) -> None:
        super().__init__()
        self._region = region

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        self._region.steps()
        await super().create(name, content, metadata=metadata)
        self._region.steps()


def files_in(digests: Sequence[dict[str, Any]]) -> list[str]:
    return [file["s3Object"] for digest in digests for file in digest["logFiles"]]
