"""Operations by the states of a key in a custom key store, as AWS documents them, and the state machine."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec
import pytest

from keycluster.cluster.schema.key_stores.stores import DisconnectCustomKeyStore
from keycluster.cluster.schema.keys.aliases import CreateAlias
from keycluster.cluster.schema.keys.lifecycle import DisableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState
from keycluster.cluster.schema.keys.states import check_key
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import DryRunOperationException, KmsError
from keycluster.node.kms.serving.registry import request_type
from tests.support.applying_context import ApplyingContext
from tests.support.cluster.key_state_table import AWS_TABLE as OWN_KEYS
from tests.support.key_material import material_of
from tests.support.store_machine import StoreMachine
from tests.support.usual_requests import Ask, Members, fitting_key, in_memory, naming, usual_request

# AWS KMS developer guide, "Key states of AWS KMS keys", footnotes 1, 3, 4, 7, 9 and 11. "·" is success; `ERRORS` has
# the rest. Keys in a store are symmetric and in one Region, so AWS has no cells for the rows with "K", "S" and "M": the
# key's state is told first there, as for all other keys.
#                                    Enabled Disabled PendingDeletion Unavailable
AWS_TABLE = """
CancelKeyDeletion                    N N · N
CreateAlias                          · · P ·
CreateGrant                          · D P ·
Decapsulate                          K D P U
Decrypt                              · D P U
DeleteAlias                          · · · ·
DeleteImportedKeyMaterial            O O O O
DeriveSharedSecret                   K D P U
DescribeKey                          · · · ·
DisableKey                           · · P ·
DisableKeyRotation                   O O O O
EnableKey                            · · P ·
EnableKeyRotation                    O O O O
Encapsulate                          K D P U
Encrypt                              · D P U
GenerateDataKey                      · D P U
GenerateDataKeyPair                  O D P U
GenerateDataKeyPairWithoutPlaintext  O D P U
GenerateDataKeyWithoutPlaintext      · D P U
GenerateMac                          K D P U
GetKeyLastUsage                      · · · ·
GetKeyPolicy                         · · · ·
GetKeyRotationStatus                 O O O O
GetParametersForImport               O O O O
GetPublicKey                         S D P U
ImportKeyMaterial                    O O O O
ListAliases                          · · · ·
ListGrants                           · · · ·
ListKeyPolicies                      · · · ·
ListKeyRotations                     O O O O
ListResourceTags                     · · · ·
PutKeyPolicy                         · · · ·
ReEncrypt                            · D P U
ReplicateKey                         M D P U
RetireGrant                          · · · ·
RevokeGrant                          · · · ·
RotateKeyOnDemand                    O O O O
ScheduleKeyDeletion                  · · P ·
Sign                                 K D P U
TagResource                          · · P ·
UntagResource                        · · P ·
UpdateAlias                          · · P ·
UpdateKeyDescription                 · · P ·
UpdatePrimaryRegion                  M D P U
Verify                               K D P U
VerifyMac                            K D P U
"""
ERRORS = {
    "D": ("DisabledException", "is disabled."),
    "P": ("KMSInvalidStateException", "is pending deletion."),
    "N": ("KMSInvalidStateException", "is not pending deletion."),
    "U": ("KMSInvalidStateException", "is unavailable."),
    "O": ("UnsupportedOperationException", "origin is AWS_CLOUDHSM which is not valid for this operation."),
    "K": ("InvalidKeyUsageException", "key usage is ENCRYPT_DECRYPT which is not valid for {operation}."),
    "S": ("UnsupportedOperationException", "key spec is SYMMETRIC_DEFAULT, which has no public key."),
    "M": ("UnsupportedOperationException", "is not a multi-region primary key."),
}
STATES = (KeyState.ENABLED, KeyState.DISABLED, KeyState.PENDING_DELETION, KeyState.UNAVAILABLE)
CELLS = [
    (line.split()[0], state, mark)
    for line in AWS_TABLE.strip().splitlines()
    for state, mark in zip(STATES, line.split()[1:], strict=True)
]


def key_in(machine: StoreMachine, state: KeyState) -> KeyRecord:
    """It has the alias `alias/old`."""
    store = machine.connected_store()
    key = machine.create_store_key(store)
    machine.ok(CreateAlias("alias/old", key.key_id))
    if state is KeyState.DISABLED:
        machine.ok(DisableKey(key.key_id))
    if state is KeyState.PENDING_DELETION:
        machine.ok(ScheduleKeyDeletion(key.key_id, 7))
    if state is KeyState.UNAVAILABLE:
        machine.ok(DisconnectCustomKeyStore(store))
    assert machine.state_shown(key.key_id) is state
    return machine.key(key.key_id)


def test_table_has_the_same_operations_as_that_of_other_keys() -> None:
    assert [line.split()[0] for line in AWS_TABLE.splitlines()[1:]] == [
        line.split()[0] for line in OWN_KEYS.splitlines()[1:]
    ]
    assert len(CELLS) == 184


@pytest.mark.parametrize(("operation", "state", "mark"), CELLS)
def test_operation_meets_its_cell(operation: str, state: KeyState, mark: str) -> None:
    """Success is a response or a request to the HSMs. An error leaves the key's row unchanged."""
    machine = StoreMachine()
    key = key_in(machine, state)
    arn, attempt = machine.arn(key.key_id), attempt_on(machine, operation, key)
    if mark == "·":
        attempt()
        return
    code, text = ERRORS[mark]
    with pytest.raises(KmsError) as refusal:
        attempt()
    assert (refusal.value.code, refusal.value.message) == (code, f"{arn} {text.format(operation=operation)}")
    assert machine.key(key.key_id) == key


def attempt_on(machine: StoreMachine, operation: str, key: KeyRecord) -> Callable[[], object]:
    """Runs the operation's handler, and `apply` for a change."""
    region, arn = ApplyingContext(machine), machine.arn(key.key_id)
    region.context.entropy.new_private_key = lambda spec: material_of(spec.name)
    ask = in_memory(region)
    if operation == "DeleteAlias":
        request = {"AliasName": "alias/old"}
    else:
        request = naming(usual_request(ask, operation, fitting_key(ask, operation)), arn)
    if operation in ("Decrypt", "ReEncrypt"):  # Only HSMs could make a blob, so it is a dry run without one.
        return partial(dry_run, ask, operation, request)
    if operation in ("RetireGrant", "RevokeGrant"):  # Most of these keys get no grant any more.
        return partial(check_key, OPERATIONS[operation], key, arn, machine.state)
    carry_out = region.write if OPERATIONS[operation].plane is Plane.WRITE else region.read
    return partial(carry_out, operation, msgspec.convert(request, request_type(OPERATIONS[operation])))


def dry_run(ask: Ask, operation: str, request: Members) -> None:
    with suppress(DryRunOperationException):
        ask(operation, **request, DryRun=True, DryRunModifiers=["IGNORE_CIPHERTEXT"])
