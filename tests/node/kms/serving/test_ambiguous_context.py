"""A condition on the encryption context binds every spelling of its name, and leaves old ciphertexts readable."""

import pytest

from keycluster.cluster.wire import operations as wire
from tests.support.policy_region import PolicyRegion, allow, deny

TENANT = "kms:EncryptionContext:tenant"
OWN, BOTH = {"tenant": "north"}, {"tenant": "south", "Tenant": "north"}
LIMITS = {
    "allow": [allow("kms:*", Condition={"StringEquals": {TENANT: "north"}})],
    "deny": [allow("kms:*"), deny("kms:*", Condition={"StringNotEquals": {TENANT: "north"}})],
}


def encrypted(region, key, context):
    return region.ask(wire.EncryptRequest(key_id=key, plaintext=b"x", encryption_context=context)).ciphertext_blob


def granting(key, grantee, context):
    constraints = wire.GrantConstraints(encryption_context_subset=context)
    return wire.CreateGrantRequest(
        key_id=key, grantee_principal=grantee.principal, operations=("Encrypt",), constraints=constraints
    )


@pytest.mark.parametrize("limit", LIMITS)
def test_a_second_spelling_does_not_encrypt_for_another_tenant(limit):
    region = PolicyRegion()
    key, north = region.key(), region.user("north", *LIMITS[limit])
    blob = encrypted(region, key, OWN)

    def requests(context):
        yield wire.EncryptRequest(key_id=key, plaintext=b"x", encryption_context=context)
        yield wire.GenerateDataKeyRequest(key_id=key, number_of_bytes=32, encryption_context=context)
        yield wire.GenerateDataKeyWithoutPlaintextRequest(key_id=key, number_of_bytes=32, encryption_context=context)
        yield wire.ReEncryptRequest(
            ciphertext_blob=blob,
            source_encryption_context=OWN,
            destination_key_id=key,
            destination_encryption_context=context,
        )
        yield granting(key, north, context)

    for request in requests(BOTH):
        assert "differ only in case" in region.refusal(request, north), type(request)
    for context in (OWN, {"tenant": "north", "Tenant": "north"}, {**OWN, "other": "a", "OTHER": "b"}):
        assert all(region.may(north, request) for request in requests(context))


@pytest.mark.parametrize("limit", LIMITS)
def test_an_existing_ciphertext_with_two_spellings_stays_readable(limit):
    region = PolicyRegion()
    key, north = region.key(), region.user("north", *LIMITS[limit])
    blob = encrypted(region, key, BOTH)
    assert region.may(north, wire.DecryptRequest(ciphertext_blob=blob, encryption_context=BOTH))
    moving = wire.ReEncryptRequest(
        ciphertext_blob=blob, source_encryption_context=BOTH, destination_key_id=key, destination_encryption_context=OWN
    )
    assert region.may(north, moving)


def test_apply_decides_as_the_last_release_until_the_region_is_upgraded():
    region = PolicyRegion(6)
    key, north = region.key(), region.user("north", *LIMITS["allow"])
    assert region.may(north, granting(key, north, BOTH))
