"""Restores an in-memory region, and replays revocations in it."""

from msgspec.structs import replace

from keycluster.cluster.schema.region.restore import RestoreRegion
from keycluster.cluster.schema.replay.revocations import ReplayRevocation
from keycluster.cluster.wire.admin import ReplayRevocationResponse
from tests.support.context_on_memory import ACCOUNT
from tests.support.key_machine import caller_of, new_access_key, new_member

OPERATOR = "AKIANEWOPERATOR00000"


def restore(machine):
    machine.pass_time(1)
    access_key = new_access_key(OPERATOR, ACCOUNT, operator=True)
    body = RestoreRegion(machine.entries[-1].index, new_member("node-a", "az-1"), access_key)
    machine.ok(body, caller=machine.region_speaks)
    machine.caller = caller_of(ACCOUNT, OPERATOR)


def revocation(kind, target="", **fields):
    return replace(ReplayRevocation(kind, "", target, "", None, 0, "event"), **fields)


def changes(machine, body):
    """Whether it changes anything. Repeating it never does."""
    changed = machine.ok(body, ReplayRevocationResponse).changed
    assert not machine.ok(body, ReplayRevocationResponse).changed
    return changed
