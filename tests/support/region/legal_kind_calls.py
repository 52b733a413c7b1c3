"""Valid calls for key pairs, HMAC keys, imported material and multi-Region keys. See `legal_calls.py`."""

import time
from collections.abc import Callable
from hashlib import sha256

from tests.support.key_material import material_of
from tests.support.region.legal_calls import (
    CONTEXT,
    DRY_RUN,
    KEY_POLICY,
    RECIPIENT,
    UNSUPPORTED,
    Call,
    CallScene,
    Members,
)
from tests.support.usual_requests import FOR_EVER, SYMMETRIC, fitting_key, import_request, new_key, usual_request

TOKENS = {"GrantTokens": ["any"]}


def _usual(scene: CallScene, operation: str) -> Members:
    return usual_request(scene.ask, operation, fitting_key(scene.ask, operation))


def _use(operation: str, *, has_recipient: bool = False, **more: object) -> Callable[[CallScene], list[Call]]:
    def calls(scene: CallScene) -> list[Call]:
        members = _usual(scene, operation) | TOKENS | more
        for_enclave = [(members | {"Recipient": RECIPIENT}, UNSUPPORTED)] if has_recipient else []
        return [(members, ""), (members | {"DryRun": True}, DRY_RUN), *for_enclave]

    return calls


def _signing(operation: str) -> Callable[[CallScene], list[Call]]:
    def calls(scene: CallScene) -> list[Call]:
        of_message = _use(operation, MessageType="RAW")(scene)
        members = of_message[0][0]
        return [*of_message, (members | {"Message": sha256(members["Message"]).digest(), "MessageType": "DIGEST"}, "")]

    return calls


def _material_id(scene: CallScene, key: str) -> str:
    return scene.kms.describe_key(KeyId=key)["KeyMetadata"]["CurrentKeyMaterialId"]


def _import(scene: CallScene) -> list[Call]:
    first = import_request(scene.ask, new_key(scene.ask, Origin="EXTERNAL"), material_of(SYMMETRIC))
    new = {
        "ImportType": "NEW_KEY_MATERIAL",
        "KeyMaterialDescription": "from the safe",
        "ExpirationModel": "KEY_MATERIAL_EXPIRES",
        "ValidTo": int(time.time()) + 3_600,
    }
    again = _usual(scene, "ImportKeyMaterial")
    existing = {"ImportType": "EXISTING_KEY_MATERIAL", "KeyMaterialId": _material_id(scene, again["KeyId"])}
    return [(first | new, ""), (again | existing | FOR_EVER, "")]


def _delete_material(scene: CallScene) -> list[Call]:
    members = _usual(scene, "DeleteImportedKeyMaterial")
    return [(members | {"KeyMaterialId": _material_id(scene, members["KeyId"])}, "")]


def _replicate(scene: CallScene) -> list[Call]:
    replica = {
        "Policy": KEY_POLICY,
        "BypassPolicyLockoutSafetyCheck": True,
        "Description": "größe",
        "Tags": [{"TagKey": "a", "TagValue": ""}],
    }
    return [(_on_multi_region_key(scene, "ReplicateKey") | replica, "")]


def _on_multi_region_key(scene: CallScene, operation: str) -> Members:
    return usual_request(scene.ask, operation, new_key(scene.ask, MultiRegion=True))


KINDS: dict[str, Callable[[CallScene], list[Call]]] = {
    "Decapsulate": _use("Decapsulate"),
    "DeleteImportedKeyMaterial": _delete_material,
    "DeriveSharedSecret": _use("DeriveSharedSecret", has_recipient=True),
    "Encapsulate": _use("Encapsulate"),
    "GenerateDataKeyPair": _use("GenerateDataKeyPair", has_recipient=True, EncryptionContext=CONTEXT),
    "GenerateDataKeyPairWithoutPlaintext": _use("GenerateDataKeyPairWithoutPlaintext", EncryptionContext=CONTEXT),
    "GenerateMac": _use("GenerateMac"),
    "GetParametersForImport": lambda scene: [(_usual(scene, "GetParametersForImport"), "")],
    "GetPublicKey": lambda scene: [(_usual(scene, "GetPublicKey") | TOKENS, "")],
    "ImportKeyMaterial": _import,
    "ReplicateKey": _replicate,
    "Sign": _signing("Sign"),
    "UpdatePrimaryRegion": lambda scene: [
        (_on_multi_region_key(scene, "UpdatePrimaryRegion") | {"PrimaryRegion": "us-east-1"}, "")
    ],
    "Verify": _signing("Verify"),
    "VerifyMac": _use("VerifyMac"),
}
