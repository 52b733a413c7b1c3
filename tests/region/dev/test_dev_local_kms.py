"""A region that is seeded from a file of local-kms has the file's ids, aliases and material."""

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from keycluster import SyncKeyClient, load_private_key
from keycluster.testing import local_region
from tests.support.cli.local_kms import entry, key_id, seed_text
from tests.support.region.dev_region import dev_region

OLD, NEW = "0a" * 32, "0B" * 32
EXTERNAL = "Origin: EXTERNAL"


@pytest.fixture
def seed(tmp_path):
    return tmp_path / "seed.yaml"


def test_key_pairs_have_the_files_private_keys_and_local_kmss_arns(seed):
    rsa_key, ec_key = rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP384R1())
    signs = "KeyUsage: SIGN_VERIFY"
    ecc = entry(2, ec_key, metadata=[signs]) + entry(3, ec_key, metadata=[signs, EXTERNAL])
    rsa_entry = entry(1, rsa_key, metadata=["KeyUsage: ENCRYPT_DECRYPT"])
    seed.write_text(seed_text(rsa=rsa_entry, ecc=ecc, aliases=[("alias/inbox", 1)]))
    with (
        local_region(seed=seed, region="eu-west-2", account="111122223333") as region,
        SyncKeyClient(region.endpoints) as client,
    ):
        inbox = load_private_key(client, "alias/inbox")
        assert inbox.arn == f"arn:aws:kms:eu-west-2:111122223333:key/{key_id(1)}"
        oaep = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)
        assert inbox.decrypt(rsa_key.public_key().encrypt(b"m", oaep), oaep) == b"m"
        for number in (2, 3):
            ecdsa = ec.ECDSA(hashes.SHA384())
            ec_key.public_key().verify(load_private_key(client, key_id(number)).sign(b"m", ecdsa), b"m", ecdsa)


@pytest.mark.nightly
def test_ciphertexts_outlive_the_region_and_every_backing_key_decrypts(seed):
    def encrypt_with(backing_key):
        seed.write_text(seed_text(entry(1, backing_key) + entry(2, OLD, metadata=[EXTERNAL])))
        with local_region(seed=seed) as region:
            return [region.client().encrypt(KeyId=key_id(number), Plaintext=b"m") for number in (1, 2)]

    (old, imported), (new, _) = encrypt_with(OLD), encrypt_with(NEW)
    filler = [f"{number:064x}" for number in range(24)]
    seed.write_text(seed_text(entry(1, OLD, *filler, NEW) + entry(2, OLD, metadata=[EXTERNAL])))
    with local_region(seed=seed) as region:
        kms = region.client()
        opened = [kms.decrypt(CiphertextBlob=one["CiphertextBlob"]) for one in (old, new, imported)]
        assert [one["Plaintext"] for one in opened] == [b"m"] * 3
        assert kms.describe_key(KeyId=key_id(1))["KeyMetadata"]["CurrentKeyMaterialId"] == opened[1]["KeyMaterialId"]


@pytest.mark.nightly
def test_settings_are_applied_also_after_a_change_and_losses_are_printed(seed, tmp_path):
    for description in ("first", "second"):
        aes = entry(1, OLD, OLD, metadata=[f"Description: {description}"], more=["NextKeyRotation: 2019-09-12"])
        aes += entry(2, OLD, metadata=[EXTERNAL]) + entry(3, metadata=[EXTERNAL, "Description: waits"])
        seed.write_text(seed_text(aes, aliases=[(f"alias/{number}", number) for number in (1, 2, 3)]))
        with dev_region(tmp_path / "region", "--nodes", "1", "--seed-file", str(seed)) as region:
            kms = region.boto3(region.node("n1"))
            keys = [kms.describe_key(KeyId=f"alias/{number}")["KeyMetadata"] for number in (1, 2, 3)]
            assert [(key["Origin"], key["KeyState"], key["Description"]) for key in keys] == [
                ("AWS_KMS", "Enabled", description),
                ("EXTERNAL", "Enabled", ""),
                ("EXTERNAL", "PendingImport", "waits"),
            ]
            assert kms.get_key_rotation_status(KeyId=key_id(1))["KeyRotationEnabled"]
            assert "the date of NextKeyRotation is ignored" in region.says()
