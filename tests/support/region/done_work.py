"""Checks the effect of each KMS operation from outside, with a later call or an independent library.

Each story names the operations whose effect it asserts. Operations that it only calls for setup don't count.
"""

import hmac
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_der_private_key,
    load_der_public_key,
)

from tests.support.key_material import material_of
from tests.support.policy_region import allow, deny, policy
from tests.support.region.legal_calls import ROOT, CallScene, answer
from tests.support.usual_requests import FOR_EVER, MESSAGE, P256, fitting_key, import_request, kind_for, new_key

CONNECTS_S_MAX = 30.0
LINKED = "eu-west-1"
Story = Callable[[CallScene], None]
STORIES: dict[Story, tuple[str, ...]] = {}


def _shows(*operations: str) -> Callable[[Story], Story]:
    def enter(story: Story) -> Story:
        STORIES[story] = operations
        return story

    return enter


def _described(scene: CallScene, key: str) -> dict[str, Any]:
    return scene.kms.describe_key(KeyId=key)["KeyMetadata"]


def _encrypting(scene: CallScene, key: str) -> str:
    return answer(scene.kms.encrypt, {"KeyId": key, "Plaintext": MESSAGE})


def _opened(scene: CallScene, blob: bytes) -> bytes:
    return scene.kms.decrypt(CiphertextBlob=blob)["Plaintext"]


def _public(private_key: Any) -> bytes:
    return private_key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


@_shows("CreateKey", "DescribeKey", "ListKeys", "UpdateKeyDescription")
def keys(scene: CallScene) -> None:
    key = new_key(scene.ask, Description="first")
    assert key in [listed["KeyArn"] for listed in scene.kms.list_keys(Limit=1_000)["Keys"]]
    assert _described(scene, key)["Description"] == "first"
    scene.kms.update_key_description(KeyId=key, Description="second")
    assert _described(scene, key)["Description"] == "second"


@_shows("DisableKey", "EnableKey", "ScheduleKeyDeletion", "CancelKeyDeletion")
def key_states(scene: CallScene) -> None:
    key = scene.key()
    for operation, code in (
        ("DisableKey", "DisabledException"),
        ("EnableKey", ""),
        ("ScheduleKeyDeletion", "KMSInvalidStateException"),
        ("CancelKeyDeletion", "DisabledException"),
    ):
        scene.ask(operation, KeyId=key)
        assert _encrypting(scene, key) == code, operation


@_shows("Encrypt", "Decrypt", "ReEncrypt", "GetKeyLastUsage")
def encryption(scene: CallScene) -> None:
    kms, key, other = scene.kms, new_key(scene.ask), new_key(scene.ask)
    assert "Operation" not in kms.get_key_last_usage(KeyId=key).get("KeyLastUsage", {})
    blob = kms.encrypt(KeyId=key, Plaintext=MESSAGE)["CiphertextBlob"]
    assert kms.get_key_last_usage(KeyId=key)["KeyLastUsage"]["Operation"] == "Encrypt"
    assert MESSAGE not in blob
    assert _opened(scene, blob) == MESSAGE
    moved = kms.decrypt(CiphertextBlob=kms.re_encrypt(CiphertextBlob=blob, DestinationKeyId=other)["CiphertextBlob"])
    assert (moved["KeyId"], moved["Plaintext"]) == (other, MESSAGE)


@_shows("GenerateDataKey", "GenerateDataKeyWithoutPlaintext", "GenerateRandom")
def data_keys(scene: CallScene) -> None:
    made = scene.kms.generate_data_key(KeyId=scene.shared, KeySpec="AES_256")
    assert _opened(scene, made["CiphertextBlob"]) == made["Plaintext"]
    hidden = scene.kms.generate_data_key_without_plaintext(KeyId=scene.shared, KeySpec="AES_256")
    drawn = [scene.kms.generate_random(NumberOfBytes=32)["Plaintext"] for _ in range(2)]
    assert [len(one) for one in {made["Plaintext"], _opened(scene, hidden["CiphertextBlob"]), *drawn}] == [32] * 4


@_shows("GenerateDataKeyPair", "GenerateDataKeyPairWithoutPlaintext")
def data_key_pairs(scene: CallScene) -> None:
    made = scene.kms.generate_data_key_pair(KeyId=scene.shared, KeyPairSpec=P256)
    assert _opened(scene, made["PrivateKeyCiphertextBlob"]) == made["PrivateKeyPlaintext"]
    for pair in (made, scene.kms.generate_data_key_pair_without_plaintext(KeyId=scene.shared, KeyPairSpec=P256)):
        private_key = load_der_private_key(_opened(scene, pair["PrivateKeyCiphertextBlob"]), None)
        assert _public(private_key) == pair["PublicKey"]


@_shows("PutKeyPolicy", "GetKeyPolicy", "ListKeyPolicies")
def policies(scene: CallScene) -> None:
    key, text = scene.key(), policy(allow("kms:*", ROOT), deny("kms:Encrypt", "*"))
    scene.kms.put_key_policy(KeyId=key, Policy=text)
    assert _encrypting(scene, key) == "AccessDeniedException"
    [name] = scene.kms.list_key_policies(KeyId=key)["PolicyNames"]
    assert json.loads(scene.kms.get_key_policy(KeyId=key, PolicyName=name)["Policy"]) == json.loads(text)


@_shows("TagResource", "UntagResource", "ListResourceTags")
def tags(scene: CallScene) -> None:
    key, both = scene.key(), [{"TagKey": name, "TagValue": "1"} for name in "ab"]
    scene.kms.tag_resource(KeyId=key, Tags=both)
    scene.kms.untag_resource(KeyId=key, TagKeys=["a"])
    assert scene.kms.list_resource_tags(KeyId=key)["Tags"] == both[1:]


@_shows("CreateAlias", "UpdateAlias", "DeleteAlias", "ListAliases")
def aliases(scene: CallScene) -> None:
    alias, key = scene.alias(), scene.key()
    assert _described(scene, alias)["KeyId"] == scene.shared
    scene.kms.update_alias(AliasName=alias, TargetKeyId=key)
    assert [listed["AliasName"] for listed in scene.kms.list_aliases(KeyId=key)["Aliases"]] == [alias]
    scene.kms.delete_alias(AliasName=alias)
    assert _encrypting(scene, alias) == "NotFoundException"


@_shows("CreateGrant", "ListGrants", "ListRetirableGrants", "RetireGrant", "RevokeGrant")
def grants(scene: CallScene) -> None:
    """The key policy allows no one to encrypt, so only a grant can."""
    kms, caller = scene.kms, scene.clients["sts"].get_caller_identity()["Arn"]
    key = new_key(scene.ask, Policy=policy(allow("kms:*Grant*", ROOT)), BypassPolicyLockoutSafetyCheck=True)
    for ending in ("RetireGrant", "RevokeGrant"):
        made = kms.create_grant(KeyId=key, GranteePrincipal=caller, RetiringPrincipal=caller, Operations=["Encrypt"])
        assert _encrypting(scene, key) == ""
        for listed in (kms.list_grants(KeyId=key), kms.list_retirable_grants(RetiringPrincipal=caller)):
            assert [grant["GrantId"] for grant in listed["Grants"]] == [made["GrantId"]]
        scene.ask(ending, KeyId=key, GrantId=made["GrantId"])
        assert _encrypting(scene, key) == "AccessDeniedException"


@_shows("EnableKeyRotation", "DisableKeyRotation", "GetKeyRotationStatus", "RotateKeyOnDemand", "ListKeyRotations")
def rotation(scene: CallScene) -> None:
    kms, key = scene.kms, scene.key()
    kms.enable_key_rotation(KeyId=key, RotationPeriodInDays=90)
    due = kms.get_key_rotation_status(KeyId=key)["NextRotationDate"]
    assert round((due.timestamp() - time.time()) / 86_400) == 90
    kms.disable_key_rotation(KeyId=key)
    assert kms.get_key_rotation_status(KeyId=key)["KeyRotationEnabled"] is False
    before = kms.generate_data_key(KeyId=key, KeySpec="AES_256")
    kms.rotate_key_on_demand(KeyId=key)
    [rotated] = kms.list_key_rotations(KeyId=key)["Rotations"]
    after = kms.generate_data_key(KeyId=key, KeySpec="AES_256")
    assert before["KeyMaterialId"] != after["KeyMaterialId"] == rotated["KeyMaterialId"]
    assert _opened(scene, before["CiphertextBlob"]) == before["Plaintext"]


@_shows("GetPublicKey", "Sign", "Verify")
def signatures(scene: CallScene) -> None:
    key = fitting_key(scene.ask, "Sign")
    asked = {"KeyId": key, "Message": MESSAGE, "SigningAlgorithm": "ECDSA_SHA_256"}
    signature = scene.kms.sign(**asked)["Signature"]
    public_key = load_der_public_key(scene.kms.get_public_key(KeyId=key)["PublicKey"])
    public_key.verify(signature, MESSAGE, ec.ECDSA(hashes.SHA256()))
    assert scene.kms.verify(**asked, Signature=signature)["SignatureValid"]
    forged = asked | {"Message": b"another", "Signature": signature}
    assert answer(scene.kms.verify, forged) == "KMSInvalidSignatureException"


@_shows("GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial", "GenerateMac", "VerifyMac")
def imported_mac_key(scene: CallScene) -> None:
    key, secret = new_key(scene.ask, **kind_for("GenerateMac"), Origin="EXTERNAL"), material_of("HMAC_256")
    scene.kms.import_key_material(**import_request(scene.ask, key, secret), **FOR_EVER)
    asked = {"KeyId": key, "Message": MESSAGE, "MacAlgorithm": "HMAC_SHA_256"}
    mac = hmac.digest(secret, MESSAGE, "sha256")
    assert scene.kms.generate_mac(**asked)["Mac"] == mac
    assert scene.kms.verify_mac(**asked, Mac=mac)["MacValid"]
    assert answer(scene.kms.verify_mac, asked | {"Mac": bytes(32)}) == "KMSInvalidMacException"
    scene.kms.delete_imported_key_material(KeyId=key)
    assert answer(scene.kms.generate_mac, asked) == "KMSInvalidStateException"


@_shows("DeriveSharedSecret")
def key_agreement(scene: CallScene) -> None:
    key, peer = fitting_key(scene.ask, "DeriveSharedSecret"), ec.generate_private_key(ec.SECP256R1())
    derived = scene.kms.derive_shared_secret(KeyId=key, KeyAgreementAlgorithm="ECDH", PublicKey=_public(peer))
    public_key = load_der_public_key(scene.kms.get_public_key(KeyId=key)["PublicKey"])
    assert derived["SharedSecret"] == peer.exchange(ec.ECDH(), public_key)


@_shows("Encapsulate", "Decapsulate")
def encapsulation(scene: CallScene) -> None:
    key = fitting_key(scene.ask, "Encapsulate")
    asked = {"KeyId": key, "EncapsulationAlgorithm": "ML_KEM"}
    made = scene.kms.encapsulate(**asked)
    outside = load_der_public_key(scene.kms.get_public_key(KeyId=key)["PublicKey"]).encapsulate()
    for secret, ciphertext in ((made["SharedSecret"], made["SharedSecretCiphertextBlob"]), outside):
        assert scene.kms.decapsulate(**asked, SharedSecretCiphertextBlob=ciphertext)["SharedSecret"] == secret


@_shows(
    "CreateCustomKeyStore",
    "DescribeCustomKeyStores",
    "UpdateCustomKeyStore",
    "DeleteCustomKeyStore",
    "ConnectCustomKeyStore",
    "DisconnectCustomKeyStore",
)
def custom_key_stores(scene: CallScene) -> None:
    """Replaces the account's store with a new one. Its first password is wrong, so the update must take effect."""
    kms, hsm = scene.kms, scene.region.read()["hsm"]
    old = {"CustomKeyStoreId": the_store(scene)["CustomKeyStoreId"]}
    kms.disconnect_custom_key_store(**old)
    assert answer(kms.generate_random, old | {"NumberOfBytes": 8}) == "CustomKeyStoreInvalidStateException"
    kms.delete_custom_key_store(**old)
    assert kms.describe_custom_key_stores()["CustomKeyStores"] == []
    new = {"CustomKeyStoreId": kms.create_custom_key_store(**store_request(scene, "second"))["CustomKeyStoreId"]}
    tenant = str(Path(hsm["trust_anchor_file"]).parent)
    officer = ("--tenant", tenant, "--passphrase-file", hsm["officer_password_file"], "--json")
    told = scene.region.command("hsm", "service-user", "set", "kmsuser", *officer)
    kms.update_custom_key_store(**new, KeyStorePassword=json.loads(told.stdout)["Password"])
    assert connect(scene) == "CONNECTED"
    assert the_store(scene)["CustomKeyStoreName"] == "second"
    key = new_key(scene.ask, Origin="AWS_CLOUDHSM", **new)
    assert _opened(scene, kms.encrypt(KeyId=key, Plaintext=MESSAGE)["CiphertextBlob"]) == MESSAGE


@_shows("ReplicateKey", "UpdatePrimaryRegion")
def multi_region_keys(scene: CallScene) -> None:
    other = scene.region.boto3(scene.region.nodes(LINKED)[0], region_name=LINKED)
    key = scene.kms.create_key(MultiRegion=True)["KeyMetadata"]["KeyId"]
    blob = {"CiphertextBlob": scene.kms.encrypt(KeyId=key, Plaintext=MESSAGE)["CiphertextBlob"]}

    def until_accepted(call: Callable[..., Any], request: dict[str, Any]) -> None:
        deadline = time.monotonic() + CONNECTS_S_MAX
        while code := answer(call, request):
            assert time.monotonic() < deadline, code
            time.sleep(0.05)

    scene.kms.replicate_key(KeyId=key, ReplicaRegion=LINKED)
    until_accepted(other.decrypt, blob)
    assert other.decrypt(**blob)["Plaintext"] == MESSAGE
    scene.kms.update_primary_region(KeyId=key, PrimaryRegion=LINKED)
    until_accepted(other.rotate_key_on_demand, {"KeyId": key})
    assert answer(scene.kms.rotate_key_on_demand, {"KeyId": key}) == "UnsupportedOperationException"


def the_store(scene: CallScene) -> dict[str, Any]:
    [store] = scene.kms.describe_custom_key_stores()["CustomKeyStores"]
    return store


def store_request(scene: CallScene, name: str) -> dict[str, str]:
    """Returns a request for a store on the region's HSM cluster, with a wrong password for `kmsuser`."""
    hsm = scene.region.read()["hsm"]
    return {
        "CustomKeyStoreName": name,
        "CloudHsmClusterId": hsm["cluster_id"],
        "TrustAnchorCertificate": Path(hsm["trust_anchor_file"]).read_text(),
        "KeyStorePassword": "not the password",
    }


def connect(scene: CallScene) -> str:
    """Connects the store and returns the resulting connection state."""
    scene.kms.connect_custom_key_store(CustomKeyStoreId=the_store(scene)["CustomKeyStoreId"])
    deadline = time.monotonic() + CONNECTS_S_MAX
    while (state := the_store(scene)["ConnectionState"]) == "CONNECTING" and time.monotonic() < deadline:
        time.sleep(0.05)
    return state
