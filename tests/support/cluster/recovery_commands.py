"""Recovery keys and the restore command, for tests of the state machine."""

from typing import Any

from msgspec.structs import replace

from keycluster.cluster.schema.region.restore import RestoreRegion
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import KeyMachine, new_access_key, new_member

NEW_KEY = "AKIANEWOPERATOR00000"
PUBLIC, OTHER_PUBLIC = b"\1" * 1216, b"\2" * 1216
SEALED = b"\1\0\0\0\1" + bytes(60)
WRAPS = ((1, bytes(1168)),)


def restore(machine: KeyMachine, **changes: Any) -> RestoreRegion:
    """Advances time by a second and returns a restore command for the current state."""
    machine.pass_time(1)
    body = RestoreRegion(
        after=machine.entries[-1].index,
        member=new_member("node-a", "az-1"),
        access_key=new_access_key(NEW_KEY, ACCOUNT, operator=True),
    )
    return replace(body, **changes)
