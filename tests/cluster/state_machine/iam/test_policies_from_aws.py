"""Key policies of the kinds in AWS's documentation and in infrastructure code are stored, and have their effect."""

import pytest

from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.services import RegisterService
from keycluster.cluster.schema.keys.last_use import KeyUseRecord, NoteKeyUses
from keycluster.cluster.schema.keys.lifecycle import DisableKey, EnableKey, ScheduleKeyDeletion
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire import operations as wire
from tests.support.cluster.policies import context
from tests.support.cluster.policies.context import decide
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import IdentityMachine, trust_policy
from tests.support.policy_region import ROOT, PolicyRegion, allow, code_of, deny, policy

MALFORMED = "MalformedPolicyDocumentException"
AUTOSCALING = f"arn:aws:iam::{ACCOUNT}:role/aws-service-role/autoscaling.amazonaws.com/AWSServiceRoleForAutoScaling"
DAY_S = 86_400

# One condition of each form in the KMS developer guide's chapter on condition keys: the action, the operator, the key,
# the policy's value, and a request's value that matches.
GUIDE = [
    ("PutKeyPolicy", "Bool", "kms:BypassPolicyLockoutSafetyCheck", True, "true"),
    ("GenerateDataKeyPair", "StringLike", "kms:DataKeyPairSpec", "ECC*", "ECC_NIST_P256"),
    ("Encrypt", "StringEquals", "kms:EncryptionAlgorithm", "RSAES_OAEP_SHA_1", "RSAES_OAEP_SHA_1"),
    ("Decrypt", "StringEquals", "kms:EncryptionContext:owner", "${aws:username}", "alice"),
    ("Encrypt", "ForAnyValue:StringEquals", "kms:EncryptionContextKeys", "tenant", ["tenant", "shard"]),
    ("Encrypt", "Null", "kms:EncryptionContextKeys", False, ["tenant"]),
    ("ImportKeyMaterial", "StringEquals", "kms:ExpirationModel", "KEY_MATERIAL_EXPIRES", "KEY_MATERIAL_EXPIRES"),
    ("CreateGrant", "ArnLike", "kms:GrantConstraintSourceArn", "arn:aws:s3:::logs*", "arn:aws:s3:::logs-1"),
    ("CreateGrant", "StringLike", "kms:GrantConstraintType", "*Subset", "EncryptionContextSubset"),
    ("CreateGrant", "ForAnyValue:StringEquals", "kms:GrantOperations", ["Sign", "Verify"], ["Sign"]),
    ("CreateGrant", "StringEquals", "kms:GranteePrincipal", ROOT, ROOT),
    ("CreateGrant", "StringEquals", "kms:GranteeServicePrincipal", "a.amazonaws.com", "a.amazonaws.com"),
    ("CreateGrant", "StringEquals", "kms:RetiringPrincipal", ROOT, ROOT),
    ("CreateGrant", "StringEquals", "kms:RetiringServicePrincipal", "a.amazonaws.com", "a.amazonaws.com"),
    ("DeriveSharedSecret", "StringEquals", "kms:KeyAgreementAlgorithm", "ECDH", "ECDH"),
    ("Encrypt", "StringEquals", "kms:KeyOrigin", "EXTERNAL", "EXTERNAL"),
    ("Sign", "StringLike", "kms:KeySpec", "ECC_*", "ECC_NIST_P384"),
    ("GetPublicKey", "StringEquals", "kms:KeyUsage", "KEY_AGREEMENT", "KEY_AGREEMENT"),
    ("GenerateMac", "StringEquals", "kms:MacAlgorithm", "HMAC_SHA_256", "HMAC_SHA_256"),
    ("Sign", "StringEquals", "kms:MessageType", "DIGEST", "DIGEST"),
    ("Encrypt", "Bool", "kms:MultiRegion", False, "false"),
    ("DisableKey", "StringEquals", "kms:MultiRegionKeyType", "PRIMARY", "PRIMARY"),
    ("UpdatePrimaryRegion", "StringEquals", "kms:PrimaryRegion", ["eu-west-1", "eu-west-2"], "eu-west-2"),
    ("ReEncryptTo", "Bool", "kms:ReEncryptOnSameKey", True, "true"),
    ("ReplicateKey", "StringLike", "kms:ReplicaRegion", "eu-*", "eu-west-1"),
    ("Encrypt", "StringEquals", "kms:RequestAlias", "alias/app", "alias/app"),
    ("EnableKeyRotation", "NumericLessThanEquals", "kms:RotationPeriodInDays", "100", "90"),
    ("ScheduleKeyDeletion", "NumericGreaterThan", "kms:ScheduleKeyDeletionPendingWindowInDays", "14", "30"),
    ("Sign", "StringLike", "kms:SigningAlgorithm", "ECDSA*", "ECDSA_SHA_256"),
    ("ImportKeyMaterial", "NumericLessThanEquals", "kms:ValidTo", "1893456000.0", "2030-01-01T00:00:00Z"),
    ("ImportKeyMaterial", "NumericGreaterThan", "kms:ValidTo", "1893456000.0", "2030-01-01T00:00:01Z"),
    ("GetParametersForImport", "StringLike", "kms:WrappingAlgorithm", "RSA_AES*", "RSA_AES_KEY_WRAP_SHA_1"),
    ("GetParametersForImport", "StringEquals", "kms:WrappingKeySpec", "RSA_4096", "RSA_4096"),
]


@pytest.mark.parametrize("row", GUIDE, ids=[f"{row[1]} {row[2]}" for row in GUIDE])
def test_a_condition_of_the_developer_guide_decides(row):
    name, operator, key, wanted, sent = row
    action = f"kms:{name}"
    compiled = context.policy([allow(action, "*", Condition={operator: {key: wanted}})], PolicyKind.KEY)
    assert decide(context.question("alice", action, **{key: sent}), resource_policy=compiled).allowed
    assert not decide(context.question("alice", action), resource_policy=compiled).allowed


def test_a_key_that_was_used_recently_can_be_protected():
    machine = IdentityMachine()
    recent = {"NumericLessThanEquals": {"kms:TrailingDaysWithoutKeyUsage": "30"}}
    text = policy(allow("kms:*", ROOT), deny("kms:*", "*", Condition=recent))
    key = machine.create_key(policy=text).key_id
    retiring = (DisableKey(key), ScheduleKeyDeletion(key, 7))
    assert {machine.code(body) for body in retiring} == {"AccessDeniedException"}
    machine.ok(EnableKey(key))
    machine.pass_time(20 * DAY_S)
    use = KeyUseRecord(machine.time, "Encrypt", bytes(16))
    machine.ok(NoteKeyUses(((key, use),)), caller=machine.region_speaks)
    machine.pass_time(31 * DAY_S - 60)
    assert {machine.code(body) for body in retiring} == {"AccessDeniedException"}
    machine.pass_time(60)
    for body in retiring:
        machine.ok(body)


@pytest.mark.parametrize(
    "statement",
    [
        allow("kms:*", AUTOSCALING),
        allow("kms:*", "*", Condition={"StringEquals": {"aws:SourceVpce": "vpce-1"}}),
        allow("kms:*", "*", Condition={"StringEquals": {"aws:PrincipalOrgID": "o-a1b2c3d4e5"}}),
        allow("kms:*", ROOT, Condition={"NumericLessThan": {"kms:ValidTo": "1893456000"}}),
        deny("kms:DisableKey", "*", Condition={"NumericLessThan": {"kms:TrailingDaysWithoutKeyUsage": 9}}),
    ],
)
def test_only_version_3_stores_it(statement):
    text = policy(allow("kms:*", ROOT), statement)
    old = IdentityMachine(version=2)
    assert old.code(old.new_create_key(policy=text)) == MALFORMED
    assert IdentityMachine().create_key(policy=text).policy == text


def test_a_linked_role_of_aws_matches_nobody_in_policies_and_grants():
    region = PolicyRegion()
    namesake = region.session("AWSServiceRoleForAutoScaling")
    key = region.key(allow("kms:*", ROOT), allow("kms:*", AUTOSCALING))
    grant = region.ask(wire.CreateGrantRequest(key_id=key, grantee_principal=AUTOSCALING, operations=("Encrypt",)))
    assert not region.may(namesake, wire.EncryptRequest(key_id=key, plaintext=b"x"))
    [listed] = region.ask(wire.ListGrantsRequest(key_id=key, grantee_principal=AUTOSCALING)).grants
    assert listed.grantee_principal == AUTOSCALING
    region.ask(wire.RevokeGrantRequest(key_id=key, grant_id=grant.grant_id))
    region.identities.ok(region.identities.new_role("app", trust_policy=trust_policy({"AWS": AUTOSCALING})))


def test_the_linked_role_of_a_registered_service_must_exist():
    region = PolicyRegion()
    region.change(RegisterService("autoscaling", AccountId("888888888888")))
    region.key(allow("kms:*", AUTOSCALING))
    assert code_of(region.key, deny("kms:*", AUTOSCALING.replace("AutoScaling", "Autoscaling"))) == MALFORMED
