"""The key state machine in the newest region version."""

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.versions import KNOWN
from tests.support.key_machine import KeyMachine


class NewestMachine(KeyMachine):
    def __init__(self) -> None:
        super().__init__()
        self.apply_payload(encode_version(KNOWN.newest), EntryKind.VERSION)

    def does(self, *bodies: CommandBody) -> None:
        """Applies commands of the region itself, which must succeed."""
        for body in bodies:
            self.ok(body, caller=self.region_speaks)
