"""TakeBackKey only adds, and gives nobody access who didn't have it. tests/cli/test_take_back.py has whole nodes."""

import json

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.iam.users import CreateUser
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, load_key_use
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import RotationType
from keycluster.cluster.schema.keys.take_back import ReturnedMaterial, TakeBackKey
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.wire.admin import LOST_MATERIALS_MAX
from tests.support.context_on_memory import ACCOUNT
from tests.support.grant_machine import GrantMachine

USER = f"arn:aws:iam::{ACCOUNT}:user/leaver"
STATEMENT = {"Effect": "Allow", "Principal": {"AWS": USER}, "Action": "kms:*", "Resource": "*"}


@pytest.fixture
def machine():
    return GrantMachine()


def command(machine, count=1):
    materials = tuple(ReturnedMaterial(machine.next_backing_key(), 1, RotationType.AUTOMATIC) for _ in range(count))
    return TakeBackKey(
        machine.key_id,
        ACCOUNT,
        "SYMMETRIC_DEFAULT",
        "ENCRYPT_DECRYPT",
        materials,
        only_materials=False,
        current=materials[0].backing.id,
        created=1,
        public_key=b"",
        description="old",
        policy=json.dumps({"Version": "2012-10-17", "Statement": [STATEMENT]}),
        policy_names=((USER, "AIDA" + "A" * 17),),
        tags=(("team", "old"),),
        rotation_period_days=90,
        last_use=KeyUseRecord(1, "Decrypt", bytes(16)),
    )


def test_an_existing_key_gets_only_materials_and_only_once(machine):
    before, body = machine.key(machine.key_id), command(machine, LOST_MATERIALS_MAX - 1)
    assert machine.code(replace(body, account="9" * 12)) == "ConflictException"
    assert [len(machine.ok(body)["KeyMaterialIds"]) for _ in range(2)] == [LOST_MATERIALS_MAX - 1, 0]
    after = machine.key(machine.key_id)
    assert (after.current, replace(after, backing_keys=after.backing_keys[:1], current_id=b"")) == (
        before.current,
        before,
    )
    assert machine.code(command(machine)) == "LimitExceededException"


def test_material_returns_disabled_but_a_repetition_disables_nothing(machine):
    body = command(machine, 2)
    marked = replace(body, materials=(body.materials[0], replace(body.materials[1], is_disabled=True)))
    _, disabled = machine.ok(marked)["KeyMaterialIds"]
    machine.ok(replace(body, materials=tuple(replace(one, is_disabled=True) for one in body.materials)))
    assert [one.id.hex() for one in machine.key(machine.key_id).disabled_materials] == [disabled]


def test_a_deleted_key_gets_neither_its_grants_nor_a_namesake_of_its_user(machine):
    machine.ok(CreateUser("leaver", "/", "AIDA" + "B" * 17))
    machine.grant(USER, "Decrypt")
    machine.ok(ScheduleKeyDeletion(machine.key_id, 7))
    machine.pass_time(8 * 86_400)
    machine.ok(
        CompleteKeyDeletion(machine.key_id, machine.key(machine.key_id).deletion_at), caller=machine.region_speaks
    )
    assert "still being removed" in machine.refusal(body := command(machine))[1]
    machine.ok(Tick(), caller=machine.region_speaks)
    assert "deleted meanwhile" in machine.refusal(replace(body, only_materials=True))[1]
    assert machine.ok(body)["KeyState"] == "Disabled"
    assert machine.key(machine.key_id).policy_names == body.policy_names
    assert load_key_use(machine.state, machine.key_id) == body.last_use
