"""Key pairs and HMAC keys reject unsuitable requests with AWS's errors."""

import hashlib
import os
import time
from statistics import median

import pytest
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_private_key,
    load_der_public_key,
)

from keycluster.cluster.crypto import key_pairs
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.key_specs import KEY_SPECS, LACKING
from keycluster.cluster.wire import errors
from tests.support.key_material import material_of
from tests.support.kinds_region import KindsRegion
from tests.support.policy_region import allow, deny, policy

OAEP, ECDSA = "RSAES_OAEP_SHA_256", "ECDSA_SHA_256"
KINDS = [(name, usage) for name, spec in KEY_SPECS.items() for usage in spec.algorithms]
USES = {
    "ENCRYPT_DECRYPT": ("Encrypt", "encryption_algorithm", {"plaintext": b"x"}),
    "SIGN_VERIFY": ("Sign", "signing_algorithm", {"message": b"x"}),
    "GENERATE_VERIFY_MAC": ("GenerateMac", "mac_algorithm", {"message": b"x"}),
    "KEY_AGREEMENT": ("DeriveSharedSecret", "key_agreement_algorithm", {"public_key": b"x"}),
    "ENCAPSULATE_DECAPSULATE": ("Encapsulate", "encapsulation_algorithm", {}),
}


@pytest.fixture
def region() -> KindsRegion:
    return KindsRegion()


def pairs_for(usage: str) -> list[tuple[str, str]]:
    return [(name, algorithm) for name, spec in KEY_SPECS.items() for algorithm in spec.algorithms.get(usage, ())]


def damaged(content: bytes) -> list[bytes]:
    flipped = [content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :] for at in (0, len(content) // 2)]
    return [content[:-1], content[1:], content[:1], content + b"\0", b"\0" + content, bytes(len(content)), *flipped]


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "usage"), KINDS)
def test_a_key_refuses_every_algorithm_that_its_description_does_not_promise(region, spec, usage) -> None:
    key = region.key(spec, usage)
    for other, (operation, member, members) in USES.items():
        promised = getattr(region.describe(key), f"{member}s")
        assert (promised is not None) == (other == usage)
        assert LACKING.isdisjoint(promised or ())
        for algorithm in {algorithm for _, algorithm in pairs_for(other)}.difference(promised or ()):
            with pytest.raises(errors.InvalidKeyUsageException):
                region.ask(operation, key_id=key, **members, **{member: algorithm})
    if spec != "SYMMETRIC_DEFAULT":
        with pytest.raises(errors.InvalidKeyUsageException):
            region.ask("GenerateDataKey", key_id=key, key_spec="AES_256")
        for operation in ("EnableKeyRotation", "RotateKeyOnDemand"):
            with pytest.raises(errors.UnsupportedOperationException):
                region.ask(operation, key_id=key)
        assert not region.ask("GetKeyRotationStatus", key_id=key).key_rotation_enabled


def test_what_the_library_lacks_is_refused_by_name(region) -> None:
    for spec, usage in (("SM2", "SIGN_VERIFY"), ("ML_KEM_512", "ENCAPSULATE_DECAPSULATE")):
        with pytest.raises(errors.UnsupportedOperationException, match=spec):
            region.key(spec, usage)
        with pytest.raises(errors.UnsupportedOperationException, match=spec):
            region.ask("GenerateDataKeyPair", key_id=region.key(), key_pair_spec=spec)
    with pytest.raises(errors.UnsupportedOperationException, match="ED25519_PH_SHA_512"):
        region.ask(
            "Sign", key_id=region.key("ECC_NIST_EDWARDS25519"), message=b"x", signing_algorithm="ED25519_PH_SHA_512"
        )


@pytest.mark.parametrize("spec", ["ML_DSA_44", "ML_DSA_65", "ML_DSA_87"])
def test_ml_dsa_data_key_pair_signs_and_its_private_key_is_a_seed(spec: str) -> None:
    region = KindsRegion()
    pair = region.ask("GenerateDataKeyPair", key_id=region.key(), key_pair_spec=spec)
    private = region.ask("Decrypt", ciphertext_blob=pair.private_key_ciphertext_blob).plaintext
    assert private == pair.private_key_plaintext
    assert len(private) == 54  # PKCS #8 around 32 bytes, as at AWS.
    load_der_public_key(pair.public_key).verify(load_der_private_key(private, None).sign(b"x"), b"x")


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "algorithm"), pairs_for("SIGN_VERIFY"))
def test_only_the_keys_own_whole_signature_verifies(region, spec, algorithm) -> None:
    key, other, asked = region.key(spec), region.key(spec), {"message": b"x", "signing_algorithm": algorithm}
    good, foreign = (region.ask("Sign", key_id=signer, **asked).signature for signer in (key, other))
    assert region.ask("Verify", key_id=key, signature=good, **asked).signature_valid
    for wrong in (*damaged(good), foreign):
        with pytest.raises(errors.KMSInvalidSignatureException):
            region.ask("Verify", key_id=key, signature=wrong, **asked)
    for message_type in ("DIGEST", "EXTERNAL_MU", "PRE_HASH"):
        with pytest.raises(errors.ValidationException):
            region.ask("Sign", key_id=key, message_type=message_type, **asked)


def test_a_pss_signature_without_its_leading_zero_is_invalid(region) -> None:
    asked = {"key_id": region.key("RSA_2048"), "message": b"x", "signing_algorithm": "RSASSA_PSS_SHA_256"}
    while (signature := region.ask("Sign", **asked).signature)[0]:
        pass
    with pytest.raises(errors.KMSInvalidSignatureException):
        region.ask("Verify", signature=signature[1:], **asked)


def test_the_public_key_and_verifying_open_no_token(region) -> None:
    asked = {"key_id": region.key("ECC_NIST_P256"), "message": b"x", "signing_algorithm": ECDSA}
    signature = region.ask("Sign", **asked).signature
    region.context.keyring = Keyring(region.keyring.region, {9: bytes(32)}, 9)
    region.context.clear()
    assert region.ask("GetPublicKey", key_id=asked["key_id"]).public_key
    assert region.ask("Verify", signature=signature, **asked).signature_valid
    with pytest.raises(errors.KeyUnavailableException):
        region.ask("Sign", **asked)


@pytest.mark.parametrize(("spec", "algorithm"), pairs_for("GENERATE_VERIFY_MAC"))
def test_only_the_keys_own_whole_mac_verifies(region, spec, algorithm) -> None:
    key, other, asked = region.key(spec), region.key(spec), {"message": b"x", "mac_algorithm": algorithm}
    good, foreign = (region.ask("GenerateMac", key_id=signer, **asked).mac for signer in (key, other))
    assert region.ask("VerifyMac", key_id=key, mac=good, **asked).mac_valid
    for wrong in (*damaged(good), foreign):
        with pytest.raises(errors.KMSInvalidMacException):
            region.ask("VerifyMac", key_id=key, mac=wrong, **asked)


@pytest.mark.parametrize(
    ("bits", "sha", "most"),
    [(2048, 1, 214), (3072, 1, 342), (4096, 1, 470), (2048, 256, 190), (3072, 256, 318), (4096, 256, 446)],
)
def test_oaep_takes_plaintext_up_to_its_ceiling_and_says_nothing_of_bad_ciphertext(region, bits, sha, most) -> None:
    asked = {"key_id": region.key(f"RSA_{bits}", "ENCRYPT_DECRYPT"), "encryption_algorithm": f"RSAES_OAEP_SHA_{sha}"}
    good = region.ask("Encrypt", plaintext=bytes(most), **asked).ciphertext_blob
    assert region.ask("Decrypt", ciphertext_blob=good, **asked).plaintext == bytes(most)
    with pytest.raises(errors.ValidationException, match=f"larger than {most} bytes"):
        region.ask("Encrypt", plaintext=bytes(most + 1), **asked)
    for wrong in (*damaged(good), b"\xff" * len(good)):
        with pytest.raises(errors.InvalidCiphertextException, match=r"^$"):
            region.ask("Decrypt", ciphertext_blob=wrong, **asked)


@pytest.mark.slow
def test_a_refusal_takes_as_long_whether_or_not_the_padding_begins_with_zero() -> None:
    """Manger's attack exploits this difference. The test detects an early exit in Python, not one of nanoseconds."""
    key = PrivateKey(KEY_SPECS["RSA_2048"], material_of("RSA_2048"))
    public = key.loaded.public_key().public_numbers()

    def ratio(order):
        taken = {}
        for first in order:
            ciphertext = pow(int.from_bytes(bytes([first]) + os.urandom(255)), public.e, public.n).to_bytes(256)
            began = time.thread_time_ns()
            assert key_pairs.decrypt(key, OAEP, ciphertext) is None
            taken[first] = time.thread_time_ns() - began
        return taken[0] / taken[1]

    # On a busy machine, one place in a pair can be slower, so each sample has both orders. A leak shows in every round.
    rounds = (median((ratio((0, 1)) * ratio((1, 0))) ** 0.5 for _ in range(200)) for _ in range(3))
    assert any(found == pytest.approx(1, abs=0.02) for found in rounds)


def test_rsa_wants_key_and_algorithm_and_no_context(region) -> None:
    key = region.key("RSA_2048", "ENCRYPT_DECRYPT")
    asked = {"key_id": key, "encryption_algorithm": OAEP}
    ciphertext = region.ask("Encrypt", plaintext=b"x", **asked).ciphertext_blob
    with pytest.raises(errors.ValidationException, match="must name the key"):
        region.ask("Decrypt", ciphertext_blob=ciphertext, encryption_algorithm=OAEP)
    with pytest.raises(errors.InvalidKeyUsageException, match="SYMMETRIC_DEFAULT is incompatible"):
        region.ask("Decrypt", ciphertext_blob=ciphertext, key_id=key)
    with pytest.raises(errors.InvalidCiphertextException):
        region.ask("Decrypt", ciphertext_blob=ciphertext, key_id=region.key())
    for operation, members in (("Encrypt", {"plaintext": b"x"}), ("Decrypt", {"ciphertext_blob": ciphertext})):
        with pytest.raises(errors.ValidationException, match="EncryptionContext"):
            region.ask(operation, encryption_context={"a": "b"}, **members, **asked)


def test_re_encrypt_moves_data_from_symmetric_over_two_rsa_keys_and_back(region) -> None:
    key, algorithm = start = region.key(), "SYMMETRIC_DEFAULT"
    ciphertext = region.ask("Encrypt", key_id=key, plaintext=b"x").ciphertext_blob
    between = [(region.key("RSA_2048", "ENCRYPT_DECRYPT"), each) for each in (OAEP, "RSAES_OAEP_SHA_1")]
    for destination, wanted in (*between, start):
        moved = region.ask(
            "ReEncrypt",
            ciphertext_blob=ciphertext,
            source_key_id=key,
            source_encryption_algorithm=algorithm,
            destination_key_id=destination,
            destination_encryption_algorithm=wanted,
        )
        assert (moved.source_encryption_algorithm, moved.destination_encryption_algorithm) == (algorithm, wanted)
        ciphertext, key, algorithm = moved.ciphertext_blob, destination, wanted
    assert region.ask("Decrypt", ciphertext_blob=ciphertext).plaintext == b"x"


@pytest.mark.parametrize("spec", ["ECC_NIST_P256", "ECC_NIST_P384", "ECC_NIST_P521"])
def test_ecdh_takes_only_a_point_on_the_keys_curve(region, spec) -> None:
    asked = {"key_id": region.key(spec, "KEY_AGREEMENT"), "key_agreement_algorithm": "ECDH"}
    peer, *others = (
        PrivateKey(KEY_SPECS[name], material_of(name))
        for name in (spec, "ECC_SECG_P256K1", "ECC_NIST_EDWARDS25519", "RSA_2048")
    )
    good, point = (
        peer.public_der(),
        peer.loaded.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint),
    )
    assert region.ask("DeriveSharedSecret", public_key=good, **asked).shared_secret
    at = good.index(b"\x30", 1)
    infinity = good[at : at + 2 + good[at + 1]] + b"\x03\x02\x00\x00"
    origin = good.replace(point, b"\x04" + bytes(len(point) - 1))
    for wrong in (
        *damaged(good),
        point,
        origin,
        bytes([0x30, len(infinity)]) + infinity,
        *(other.public_der() for other in others),
    ):
        with pytest.raises(errors.ValidationException, match="PublicKey"):
            region.ask("DeriveSharedSecret", public_key=wrong, **asked)


def test_ml_kem_refuses_a_wrong_length_and_rejects_all_else_implicitly(region) -> None:
    asked = {"key_id": region.key("ML_KEM_768"), "encapsulation_algorithm": "ML_KEM"}
    made = region.ask("Encapsulate", **asked)
    good = made.shared_secret_ciphertext_blob
    for ciphertext in (good, *damaged(good)):
        if len(ciphertext) == len(good):
            secret = region.ask("Decapsulate", shared_secret_ciphertext_blob=ciphertext, **asked).shared_secret
            assert (secret == made.shared_secret) == (ciphertext == good)
        else:
            with pytest.raises(errors.InvalidCiphertextException):
                region.ask("Decapsulate", shared_secret_ciphertext_blob=ciphertext, **asked)


def test_an_alias_moves_only_between_keys_of_one_type_and_usage(region) -> None:
    region.ask("CreateAlias", alias_name="alias/a", target_key_id=region.key("RSA_2048", "ENCRYPT_DECRYPT"))
    region.ask("UpdateAlias", alias_name="alias/a", target_key_id=region.key("RSA_3072", "ENCRYPT_DECRYPT"))
    for other in (region.key(), region.key("RSA_2048")):
        with pytest.raises(errors.ValidationException):
            region.ask("UpdateAlias", alias_name="alias/a", target_key_id=other)


@pytest.mark.parametrize(
    ("condition", "value", "change"),
    [
        ("kms:MessageType", "RAW", {"message_type": None}),
        ("kms:SigningAlgorithm", "RSASSA_PSS_SHA_256", {"signing_algorithm": "RSASSA_PSS_SHA_256"}),
    ],
)
def test_a_kept_verdict_serves_no_request_that_a_condition_tells_apart(region, condition, value, change) -> None:
    root = region.machine.caller.principal
    document = policy(allow("kms:*", root), deny("kms:Sign", root, Condition={"StringEquals": {condition: value}}))
    asked = {
        "key_id": region.key("RSA_2048", policy=document),
        "message": hashlib.sha256().digest(),
        "message_type": "DIGEST",
        "signing_algorithm": "RSASSA_PKCS1_V1_5_SHA_256",
    }
    region.ask("Sign", **asked)
    with pytest.raises(errors.AccessDeniedException):
        region.ask("Sign", **asked | change)
