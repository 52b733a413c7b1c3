"""The interface through which the creation of anything permanent waits for its backup (safety rule 2)."""

from contextlib import AbstractAsyncContextManager
from typing import Protocol

from keycluster.cluster.wire.hsm_facts import Fact


class BackupGate(Protocol):
    """`custody/automatic.py` implements it. While automatic backups are off, it neither waits nor refuses."""

    def refuse_if_failing(self) -> None:
        """Raises `HsmRefusal` if this member's last attempt at a backup has failed."""
        ...

    def ahead_of(self, *records: Fact) -> AbstractAsyncContextManager[None]:
        """Runs the block, which stores `records`, once a backup has them and all stored ones. Raises `HsmRefusal`."""
        ...
