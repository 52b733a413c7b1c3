"""A state machine whose region starts at an older version."""

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.region.quotas import CountKeys
from keycluster.cluster.state_machine.row_charges import is_surveyed
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import KeyMachine


class Upgrading(IdentityMachine):
    """A region in version 2."""

    def __init__(self) -> None:
        KeyMachine.__init__(self)
        self.apply_payload(encode_version(2), EntryKind.VERSION)

    def upgrade(self) -> None:
        self.apply_payload(encode_version(3), EntryKind.VERSION)

    def survey(self) -> int:
        """Applies `CountKeys` until the survey is complete. Returns the number of steps."""
        for steps in range(200):
            if is_surveyed(self.state):
                return steps
            self.ok(CountKeys(), caller=self.region_speaks)
        raise AssertionError("the survey has no end")
