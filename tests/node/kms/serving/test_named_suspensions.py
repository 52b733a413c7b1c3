"""Only a permitted caller whom a grant or a key's policy names learns that its owner is suspended (rule A9)."""

import pytest

from keycluster.cluster import features
from keycluster.cluster.schema.accounts.guardrail import SetGuardrail
from keycluster.cluster.schema.accounts.lifecycle import CloseAccount, ResumeAccounts, SuspendAccount
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, deny, policy

TOLD = "because the key's account is suspended"
CONTEXT = {"tenant": "acme"}
OTHER_TENANT = {"StringEquals": {"kms:EncryptionContext:tenant": "another"}}
BOB = f"arn:aws:iam::{OTHER_ACCOUNT}:user/bob"
USES = ("Encrypt", "Decrypt", "GenerateDataKey", "ReEncryptFrom", "ReEncryptTo")
GRANT = {"operations": USES}
ALL = allow("kms:*")


def uses_of(region, key):
    """Returns requests that name the key in each possible way. ReEncrypt's other key is the caller's own."""
    own = region.key(caller=region.other_root)
    region.ask(wire.PutKeyPolicyRequest(key_id=own, policy=policy(allow("kms:*", "*"))), region.other_root)
    region.ask(wire.CreateAliasRequest(alias_name="alias/data", target_key_id=key))
    blob, own_blob = (
        region.ask(wire.EncryptRequest(key_id=one, plaintext=b"x", encryption_context=CONTEXT)).ciphertext_blob
        for one in (key, own)
    )
    contexts = {"source_encryption_context": CONTEXT, "destination_encryption_context": CONTEXT}
    alias = key.partition(":key/")[0] + ":alias/data"
    return [
        wire.EncryptRequest(key_id=key, plaintext=b"x", encryption_context=CONTEXT),
        wire.GenerateDataKeyRequest(key_id=alias, number_of_bytes=32, encryption_context=CONTEXT),
        wire.DecryptRequest(ciphertext_blob=blob, encryption_context=CONTEXT),
        wire.DecryptRequest(ciphertext_blob=blob, key_id=key, encryption_context=CONTEXT),
        wire.ReEncryptRequest(ciphertext_blob=blob, destination_key_id=own, **contexts),
        wire.ReEncryptRequest(ciphertext_blob=own_blob, destination_key_id=key, **contexts),
    ]


def grant_to_bob(region, key, **members):
    return region.ask(wire.CreateGrantRequest(key_id=key, grantee_principal=BOB, **members)).grant_id


def errors_of(region, requests, caller):
    """The class decides whether the response is delayed."""
    found = []
    for request in requests:
        with pytest.raises(AccessDeniedException) as denied:
            region.ask(request, caller)
        found.append((type(denied.value), denied.value.explained))
    return found


@pytest.mark.parametrize("stop", [SuspendAccount(ACCOUNT), CloseAccount(ACCOUNT, 7)], ids=["suspended", "closing"])
@pytest.mark.parametrize(
    ("statements", "grant"),
    [
        pytest.param([], GRANT, id="a grant"),
        pytest.param([allow("kms:*", "*")], GRANT, id="a grant and *"),
        pytest.param([allow("kms:*", BOB)], None, id="the user"),
        pytest.param([allow("kms:*", OTHER_ROOT)], None, id="its account"),
        pytest.param([allow("kms:*", "*"), allow("kms:*", BOB)], None, id="* and the user"),
    ],
)
def test_a_named_caller_is_told(statements, grant, stop):
    region = PolicyRegion()
    bob = region.user("bob", ALL, account=OTHER_ACCOUNT)
    key = region.key(allow("kms:*", ROOT), *statements)
    requests = uses_of(region, key)
    if grant:
        grant_to_bob(region, key, **grant)
    assert all(region.may(bob, request) for request in requests)
    region.change(stop)
    for _, message in errors_of(region, requests, bob):
        assert message.endswith(f"on resource: {key} {TOLD}")


@pytest.mark.parametrize(
    ("statements", "grant", "own", "guardrail"),
    [
        pytest.param([allow("kms:*", "*")], None, [ALL], None, id="only *"),
        pytest.param([allow("kms:*", "*"), allow("kms:Sign", BOB)], None, [ALL], None, id="named for another action"),
        pytest.param(
            [allow("kms:*", "*"), allow("kms:*", BOB, Condition=OTHER_TENANT)], None, [ALL], None, id="unmet condition"
        ),
        pytest.param([allow("kms:*", OTHER_ROOT)], None, [], None, id="no identity policy"),
        pytest.param([deny("kms:*", BOB)], GRANT, [ALL], None, id="the key's Deny"),
        pytest.param([], GRANT, [deny("kms:*", Resource=f"arn:aws:kms:*:{ACCOUNT}:key/*")], None, id="its own Deny"),
        pytest.param([], GRANT, [], deny("kms:*", Resource=f"arn:aws:kms:*:{ACCOUNT}:key/*"), id="the guardrail"),
        pytest.param([], {"operations": ("DescribeKey",)}, [ALL], None, id="a grant of another operation"),
        pytest.param(
            [],
            GRANT | {"constraints": wire.GrantConstraints(encryption_context_subset={"tenant": "another"})},
            [ALL],
            None,
            id="a grant for another context",
        ),
    ],
)
def test_everybody_else_gets_a_strangers_denial(statements, grant, own, guardrail):
    region = PolicyRegion()
    bob = region.user("bob", allow("kms:*", Resource=f"arn:aws:kms:*:{OTHER_ACCOUNT}:*"), *own, account=OTHER_ACCOUNT)
    key = region.key()
    requests = uses_of(region, key)
    as_stranger = errors_of(region, requests, bob)
    region.ask(wire.PutKeyPolicyRequest(key_id=key, policy=policy(allow("kms:*", ROOT), *statements)))
    if grant:
        grant_to_bob(region, key, **grant)
    if guardrail:
        region.change(SetGuardrail(policy(guardrail)))
    region.change(SuspendAccount(ACCOUNT))
    assert errors_of(region, requests, bob) == as_stranger


@pytest.mark.parametrize("version", [features.NAMED_SUSPENSIONS.since - 1, features.NAMED_SUSPENSIONS.since])
def test_a_write_names_the_suspension_only_from_its_version_on(version):
    region = PolicyRegion(version)
    bob, eve = (region.user(name, ALL, account=OTHER_ACCOUNT) for name in ("bob", "eve"))
    key = region.key(allow("kms:*", ROOT), allow("kms:RevokeGrant", BOB), allow("kms:RevokeGrant", "*"))
    grant = grant_to_bob(region, key, operations=("Encrypt", "CreateGrant", "RetireGrant"))
    writes = [
        wire.CreateGrantRequest(key_id=key, grantee_principal=OTHER_ROOT, operations=("Encrypt",)),
        wire.RevokeGrantRequest(key_id=key, grant_id=grant),
        wire.RetireGrantRequest(key_id=key, grant_id=grant),
    ]
    region.change(SuspendAccount(ACCOUNT))
    to_bob, to_eve = ([message for _, message in errors_of(region, writes, one)] for one in (bob, eve))
    assert not any("suspended" in message for message in to_eve)
    if version < features.NAMED_SUSPENSIONS.since:
        assert [message.replace("bob", "eve") for message in to_bob] == to_eve
    else:
        assert all(message.endswith(TOLD) for message in to_bob)
    assert [one.grant_id for one in grants_after_resuming(region, key)] == [grant]


def grants_after_resuming(region, key):
    region.change(ResumeAccounts((ACCOUNT,)))
    return region.ask(wire.ListGrantsRequest(key_id=key)).grants
