"""A platform's application learns of a customer's suspension at both APIs (rule A9), and evicts its data keys."""

import botocore.exceptions
import pytest

from keycluster import Credentials, DataKeyCacheLimits, SyncKeyClient, errors
from tests.support.region.callers import ROOT
from tests.support.region.dev_region import dev_region

TOLD = "because the key's account is suspended"


def client_of(region, made):
    secret = Credentials(made.access_key_id, made.secret_access_key)
    return SyncKeyClient.from_endpoints(region.endpoints_file, credentials=secret)


def test_a_grantee_is_told_of_a_suspension(tmp_path):
    with (
        dev_region(tmp_path / "region", "--nodes", "1") as region,
        SyncKeyClient.from_endpoints(region.endpoints_file) as platform,
        client_of(region, acme := platform.create_account(name="acme")) as customer,
    ):
        key = customer.create_key().key_metadata.arn
        operations = ["GenerateDataKey", "Decrypt", "CreateGrant"]
        customer.create_grant(key_id=key, grantee_principal=ROOT, operations=operations)
        blob = platform.generate_data_key(key_id=key, number_of_bytes=32).ciphertext_blob
        platform.suspend_account(account=acme.account)
        with pytest.raises(errors.AccessDeniedException, match=TOLD):
            platform.decrypt(ciphertext_blob=blob)
        aws = region.boto3(region.nodes()[0])
        for call, is_told in (
            (lambda: aws.decrypt(CiphertextBlob=blob), True),
            (lambda: aws.create_grant(KeyId=key, GranteePrincipal=ROOT, Operations=["Decrypt"]), True),
            (lambda: aws.encrypt(KeyId=key, Plaintext=b"x"), False),
        ):
            with pytest.raises(botocore.exceptions.ClientError, match=r"\(AccessDeniedException\)") as denied:
                call()
            assert str(denied.value).endswith(TOLD) is is_told


def test_an_eviction_ends_the_cached_use_of_one_key(tmp_path):
    cache = DataKeyCacheLimits(seconds_max=600, for_decryption=True)
    with (
        dev_region(tmp_path / "region", "--nodes", "1") as region,
        SyncKeyClient.from_endpoints(region.endpoints_file, data_key_cache=cache) as client,
    ):
        for form in ("key_id", "arn", "alias"):
            evicted, kept = (client.create_key().key_metadata for _ in range(2))
            alias = f"alias/{form}"
            client.create_alias(alias_name=alias, target_key_id=evicted.arn)
            texts = [client.encrypt_text(b"x", key_id=name) for name in (alias, evicted.key_id, kept.arn)]
            assert [client.decrypt_text(text) for text in texts] == [b"x"] * 3
            for key in (evicted, kept):
                client.disable_key(key_id=key.arn)
            assert client.evict_data_keys(getattr(evicted, form, alias)) == 4
            assert client.decrypt_text(client.encrypt_text(b"y", key_id=kept.arn)) == b"y"
            for name, text in zip((alias, evicted.key_id), texts, strict=False):
                with pytest.raises(errors.DisabledException):
                    client.encrypt_text(b"x", key_id=name)
                with pytest.raises(errors.DisabledException):
                    client.decrypt_text(text)
