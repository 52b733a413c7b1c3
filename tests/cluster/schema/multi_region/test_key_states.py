"""The columns of AWS's table of key states that only multi-Region keys have, through the handlers and `apply`."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.keys.records import KeyState, RelatedKey, key_row
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.wire.errors import KmsError
from tests.support.key_material import material_of
from tests.support.kinds_region import KindsRegion
from tests.support.usual_requests import (
    FOR_EVER,
    IMPORTING,
    import_request,
    in_memory,
    kind_for,
    new_key,
    usual_request,
)

OTHER = "eu-west-1"
# Creating, Updating, PendingReplicaDeletion. "·" is success.
TABLE = """
CancelKeyDeletion                    N N ·
CreateAlias                          · · P
CreateGrant                          C · P
Decapsulate                          C · P
Decrypt                              C · P
DeleteAlias                          · · ·
DeleteImportedKeyMaterial            C U ·
DeriveSharedSecret                   C · P
DescribeKey                          · · ·
DisableKey                           C U P
DisableKeyRotation                   C · P
EnableKey                            C U P
EnableKeyRotation                    C · P
Encapsulate                          C · P
Encrypt                              C · P
GenerateDataKey                      C · P
GenerateDataKeyPair                  C · P
GenerateDataKeyPairWithoutPlaintext  C · P
GenerateDataKeyWithoutPlaintext      C · P
GenerateMac                          C · P
GetKeyLastUsage                      · · ·
GetKeyPolicy                         · · ·
GetKeyRotationStatus                 · · ·
GetParametersForImport               C U P
GetPublicKey                         C · P
ImportKeyMaterial                    C · P
ListAliases                          · · ·
ListGrants                           · · ·
ListKeyPolicies                      · · ·
ListKeyRotations                     · · ·
ListResourceTags                     · · ·
PutKeyPolicy                         · · ·
ReEncrypt                            C · P
ReplicateKey                         C U P
RetireGrant                          · · ·
RevokeGrant                          · · ·
RotateKeyOnDemand                    C · P
ScheduleKeyDeletion                  · U P
Sign                                 C · P
TagResource                          · · P
UntagResource                        · · P
UpdateAlias                          · · P
UpdateKeyDescription                 · · P
UpdatePrimaryRegion                  C U P
Verify                               C · P
VerifyMac                            C · P
"""
ERRORS = {
    "C": "is creating.",
    "U": "is updating.",
    "P": "is pending replica deletion.",
    "N": "is not pending deletion.",
}
STATES = (KeyState.CREATING, KeyState.UPDATING, KeyState.PENDING_REPLICA_DELETION)
CELLS = [
    (line.split()[0], state, mark)
    for line in TABLE.strip().splitlines()
    for state, mark in zip(STATES, line.split()[1:], strict=True)
]


def test_table_has_every_operation_on_a_key():
    assert {cell[0] for cell in CELLS} == {name for name, one in OPERATIONS.items() if one.key_states and one.is_aws}


@pytest.mark.slow
@pytest.mark.parametrize(("operation", "state", "mark"), CELLS)
def test_request_meets_the_cell_of_its_key(operation, state, mark):
    """The row is edited into each state. The nodes' multi_region/test_protocol.py reaches them by messages."""
    region = KindsRegion()
    ask, kind = in_memory(region), kind_for(operation)
    arn = new_key(ask, **kind, MultiRegion=True, Origin="EXTERNAL" if operation in IMPORTING else "AWS_KMS")
    if operation in IMPORTING:
        ask("ImportKeyMaterial", **import_request(ask, arn, material_of(kind["KeySpec"])), **FOR_EVER)
    request, key = usual_request(ask, operation, arn), region.machine.key(arn.rpartition("/")[2])
    shared = key.multi_region
    config = replace(shared.config, members=tuple(sorted((shared.region, OTHER))))
    shared = replace(shared, config=config, related=(RelatedKey(OTHER),), roster=None)
    if state is KeyState.CREATING:
        shared = replace(shared, config=replace(config, primary=OTHER), is_complete=False)
    elif state is KeyState.UPDATING:
        shared = replace(shared, predecessor=OTHER, updating_until=2**62)
    store(region.machine.state, Table.KEYS, key_row(key.key_id), replace(key, multi_region=shared))
    if state is KeyState.PENDING_REPLICA_DELETION:
        ask("ScheduleKeyDeletion", KeyId=arn)
    else:
        ask("UpdateKeyDescription", KeyId=arn, Description="A write that invalidates the cached row.")
    assert region.describe(arn).key_state == state
    if mark == "·":
        ask(operation, **request)
        return
    with pytest.raises(KmsError) as refusal:
        ask(operation, **request)
    assert (refusal.value.code, refusal.value.message) == ("KMSInvalidStateException", f"{arn} {ERRORS[mark]}")
