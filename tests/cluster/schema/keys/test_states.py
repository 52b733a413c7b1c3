"""Operations by key states, as AWS documents them: the table, and the handlers and `apply` that keep to it."""

import pytest

from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.keys.aliases import CreateAlias, DeleteAlias, UpdateAlias
from keycluster.cluster.schema.keys.lifecycle import (
    CancelKeyDeletion,
    DisableKey,
    EnableKey,
    ScheduleKeyDeletion,
    UpdateKeyDescription,
)
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import AWS_KMS, EXTERNAL, KeyRecord, KeyState
from keycluster.cluster.schema.keys.rotation import DisableKeyRotation, EnableKeyRotation, RotateKeyOnDemand
from keycluster.cluster.schema.keys.tags import TagResource, UntagResource
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire.errors import KmsError
from tests.support.cluster.key_state_table import AWS_TABLE
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import KeyMachine
from tests.support.key_material import material_of
from tests.support.kinds_region import KindsRegion
from tests.support.usual_requests import (
    IMPORTING,
    Members,
    fitting_key,
    in_memory,
    kind_for,
    naming,
    new_key,
    usual_request,
)

ERRORS = {
    "D": ("DisabledException", "is disabled."),
    "P": ("KMSInvalidStateException", "is pending deletion."),
    "N": ("KMSInvalidStateException", "is not pending deletion."),
    "I": ("KMSInvalidStateException", "is pending import."),
    "O": ("UnsupportedOperationException", "origin is {origin} which is not valid for this operation."),
    "M": ("UnsupportedOperationException", "is not a multi-region primary key."),
}
STATES = (KeyState.ENABLED, KeyState.DISABLED, KeyState.PENDING_DELETION)
COLUMNS = [(AWS_KMS, state) for state in STATES] + [(EXTERNAL, state) for state in (*STATES, KeyState.PENDING_IMPORT)]
CELLS = [
    (line.split()[0], origin, state, mark)
    for line in AWS_TABLE.strip().splitlines()
    for (origin, state), mark in zip(COLUMNS, line.split()[1:], strict=True)
    if mark != "-"
]
PENDING_IMPORT = [(operation, mark) for operation, _, state, mark in CELLS if state is KeyState.PENDING_IMPORT]
LEADS_TO = {
    KeyState.DISABLED: "DisableKey",
    KeyState.PENDING_DELETION: "ScheduleKeyDeletion",
    KeyState.PENDING_IMPORT: "DeleteImportedKeyMaterial",
}
NEED_EARLIER_USE = ("Decrypt", "ReEncrypt", "RetireGrant", "RevokeGrant", "Verify", "VerifyMac")


def test_table_has_every_operation_on_a_key() -> None:
    """No operation is without a rule, and none has a rule that the table lacks."""
    on_key = {name for name, operation in OPERATIONS.items() if operation.key_states is not None and operation.is_aws}
    assert {cell[0] for cell in CELLS} == on_key
    assert (len(on_key), len(CELLS)) == (46, 314)


def check_cell(region: KindsRegion, operation: str, request: Members, key: str, mark: str) -> None:
    """Code and text. A refusal leaves the key's row as it was."""
    ask, key_id = in_memory(region), KeyId(key.rpartition("/")[2])
    if mark == "·":
        ask(operation, **request)
        return
    before, (code, text) = region.machine.key(key_id), ERRORS[mark]
    with pytest.raises(KmsError) as refusal:
        ask(operation, **request)
    assert (refusal.value.code, refusal.value.message) == (code, f"{key} {text.format(origin=before.origin)}")
    assert region.machine.key(key_id) == before


@pytest.mark.parametrize(("operation", "origin", "state", "mark"), CELLS)
def test_request_meets_the_cell_of_its_key(operation: str, origin: str, state: KeyState, mark: str) -> None:
    """The request goes through the operation's handler and, for a write, through `apply`."""
    region = KindsRegion()
    ask = in_memory(region)
    key = fitting_key(ask, operation, imported=origin == EXTERNAL)
    request = usual_request(ask, operation, key)
    if operation in IMPORTING and origin == AWS_KMS:
        key = new_key(ask)
        request = naming(request, key)
    if operation == "RotateKeyOnDemand" and origin == EXTERNAL:
        region.put(key, b"pending".ljust(32), import_type="NEW_KEY_MATERIAL")
    if state in LEADS_TO:
        ask(LEADS_TO[state], KeyId=key)
    assert region.describe(key).key_state == state
    check_cell(region, operation, request, key, mark)


@pytest.mark.parametrize(("version", "code"), [(2, "UnsupportedOperationException"), (3, "DisabledException")])
def test_on_demand_rotation_checks_the_state_before_the_spec(version: int, code: str) -> None:
    region = KindsRegion(IdentityMachine(version=version))
    key = region.key("HMAC_256")
    region.ask("DisableKey", key_id=key)
    with pytest.raises(KmsError) as refusal:
        region.ask("RotateKeyOnDemand", key_id=key)
    assert refusal.value.code == code


@pytest.mark.parametrize(("operation", "mark"), PENDING_IMPORT)
def test_key_whose_material_has_expired_is_pending_import_before_it_is_erased(operation: str, mark: str) -> None:
    region = KindsRegion()
    ask, kind = in_memory(region), kind_for(operation)
    key = new_key(ask, **kind, Origin=EXTERNAL)
    region.put(key, material_of(kind["KeySpec"]), valid_to=region.machine.time / SECOND + 60)
    request = usual_request(ask, operation, key)
    region.machine.pass_time(60)
    region.machine.ok(Tick(), caller=region.machine.region_speaks)
    check_cell(region, operation, request, key, mark)


@pytest.mark.parametrize(("operation", "mark"), [cell for cell in PENDING_IMPORT if cell[0] not in NEED_EARLIER_USE])
def test_key_that_never_had_material_is_pending_import(operation: str, mark: str) -> None:
    """Its record has no backing key at all."""
    region = KindsRegion()
    ask = in_memory(region)
    key = new_key(ask, **kind_for(operation), Origin=EXTERNAL)
    check_cell(region, operation, usual_request(ask, operation, key), key, mark)


def commands_on(machine: KeyMachine, key: KeyRecord) -> dict[str, CommandBody]:
    """The commands of all operations on `key` that go through the log."""
    return {
        "CancelKeyDeletion": CancelKeyDeletion(key.key_id),
        "CreateAlias": CreateAlias("alias/new", key.key_id),
        "DeleteAlias": DeleteAlias("alias/old"),
        "DisableKey": DisableKey(key.key_id),
        "DisableKeyRotation": DisableKeyRotation(key.key_id),
        "EnableKey": EnableKey(key.key_id),
        "EnableKeyRotation": EnableKeyRotation(key.key_id, 365),
        "PutKeyPolicy": PutKeyPolicy(key.key_id, default_policy(ACCOUNT, "aws")),
        "RotateKeyOnDemand": RotateKeyOnDemand(key.key_id, machine.next_backing_key()),
        "ScheduleKeyDeletion": ScheduleKeyDeletion(key.key_id, 30),
        "TagResource": TagResource(key.key_id, (("a", "b"),)),
        "UntagResource": UntagResource(key.key_id, ("a",)),
        "UpdateAlias": UpdateAlias("alias/elsewhere", key.key_id),
        "UpdateKeyDescription": UpdateKeyDescription(key.key_id, "new"),
    }


def key_in(machine: KeyMachine, state: KeyState) -> KeyRecord:
    key, elsewhere = machine.create_key(), machine.create_key()
    machine.ok(CreateAlias("alias/old", key.key_id))
    machine.ok(CreateAlias("alias/elsewhere", elsewhere.key_id))
    if state is KeyState.DISABLED:
        machine.ok(DisableKey(key.key_id))
    if state is KeyState.PENDING_DELETION:
        machine.ok(ScheduleKeyDeletion(key.key_id, 7))
    return machine.key(key.key_id)


LOGGED = commands_on(KeyMachine(), KeyMachine().create_key()).keys()


@pytest.mark.parametrize(
    ("operation", "state", "mark"),
    [(operation, state, mark) for operation, origin, state, mark in CELLS if operation in LOGGED and origin == AWS_KMS],
)
def test_command_meets_the_cell_of_its_key(operation: str, state: KeyState, mark: str) -> None:
    """`apply` follows the table in a version 1 region too, and an error leaves the key's row unchanged."""
    machine = KeyMachine()
    key = key_in(machine, state)
    command = commands_on(machine, key)[operation]
    if mark == "·":
        machine.ok(command)
        return
    code, text = ERRORS[mark]
    assert machine.refusal(command) == (code, f"{machine.arn(key.key_id)} {text}")
    assert machine.key(key.key_id) == key


def test_alias_moves_away_from_a_key_pending_deletion() -> None:
    """UpdateAlias asks for the state of the key that the alias shall name, not of the one it named."""
    machine = KeyMachine()
    key = key_in(machine, KeyState.PENDING_DELETION)
    target = machine.create_key()
    machine.ok(UpdateAlias("alias/old", target.key_id))
    assert machine.key(target.key_id).aliases == ("alias/old",)
    assert machine.key(key.key_id).aliases == ()
