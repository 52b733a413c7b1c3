"""A suitable key and a successful request for each operation on a key. Fields have AWS's names.

    key = fitting_key(ask, "Verify")
    ask("Verify", **usual_request(ask, "Verify", key))

`ask` runs an operation, through boto3 or in memory (`in_memory`).
"""

from collections.abc import Callable
from typing import Any
from uuid import uuid4

import msgspec

from keycluster.cluster.crypto.key_pairs import PrivateKey
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.serving.registry import request_type
from tests.support.applying_context import ApplyingContext
from tests.support.key_material import RSA_AES, material_of, wrap
from tests.support.policy_region import allow, policy

Members = dict[str, Any]
Ask = Callable[..., Members]

SYMMETRIC, P256 = "SYMMETRIC_DEFAULT", "ECC_NIST_P256"
MESSAGE = b"what only the caller knows"
FOR_EVER = {"ExpirationModel": "KEY_MATERIAL_DOES_NOT_EXPIRE"}
WRAPPING = {"WrappingAlgorithm": RSA_AES, "WrappingKeySpec": "RSA_2048"}
IMPORTING = ("GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial")
KINDS = {
    **dict.fromkeys(("GetPublicKey", "Sign", "Verify"), (P256, "SIGN_VERIFY")),
    **dict.fromkeys(("GenerateMac", "VerifyMac"), ("HMAC_256", "GENERATE_VERIFY_MAC")),
    "DeriveSharedSecret": (P256, "KEY_AGREEMENT"),
    **dict.fromkeys(("Encapsulate", "Decapsulate"), ("ML_KEM_768", "ENCAPSULATE_DECAPSULATE")),
}
"""Key spec and usage for the operations that can't use a symmetric key."""


def in_memory(region: ApplyingContext, caller: Caller | None = None) -> Ask:
    def ask(operation: str, **members: Any) -> Members:
        request = msgspec.convert(members, request_type(OPERATIONS[operation]))
        response = region.ask(operation, caller=caller, **msgspec.structs.asdict(request))
        return msgspec.to_builtins(response, builtin_types=(bytes,))

    return ask


def kind_for(operation: str) -> Members:
    spec, usage = KINDS.get(operation, (SYMMETRIC, "ENCRYPT_DECRYPT"))
    return {"KeySpec": spec, "KeyUsage": usage}


def new_key(ask: Ask, **members: Any) -> str:
    """Creates a key and returns its ARN."""
    return ask("CreateKey", **members)["KeyMetadata"]["Arn"]


def fitting_key(ask: Ask, operation: str, *, imported: bool = False) -> str:
    """Creates an enabled key and returns its ARN. Operations on imported material always get an imported key."""
    kind = kind_for(operation)
    if not imported and operation not in IMPORTING:
        return new_key(ask, **kind)
    key = new_key(ask, **kind, Origin="EXTERNAL")
    ask("ImportKeyMaterial", **import_request(ask, key, material_of(kind["KeySpec"])), **FOR_EVER)
    return key


def import_request(ask: Ask, key: str, material: bytes) -> Members:
    """Returns an ImportKeyMaterial request, without the material's expiry."""
    given = ask("GetParametersForImport", KeyId=key, **WRAPPING)
    wrapped = wrap(material, given["PublicKey"])
    return {"KeyId": key, "ImportToken": given["ImportToken"], "EncryptedKeyMaterial": wrapped}


def peer_key() -> bytes:
    return PrivateKey(KEY_SPECS[P256], material_of(P256, 1)).public_der()


def naming(request: Members, key: str) -> Members:
    """Returns the request with its key replaced."""
    [member] = request.keys() & {"KeyId", "TargetKeyId", "SourceKeyId"}
    return request | {member: key}


def usual_request(ask: Ask, operation: str, key: str) -> Members:
    """Returns a valid request for `key`, an ARN. Uses the key to create inputs, such as a signature to verify."""
    return _REQUESTS.get(operation, _with())(ask, key)


def _with(**members: Any) -> Callable[[Ask, str], Members]:
    return lambda _, key: {"KeyId": key, **members}


def _checking(maker: str, member: str) -> Callable[[Ask, str], Members]:
    """Builds a request from the request for `maker`, plus one field of its response."""

    def request(ask: Ask, key: str) -> Members:
        asked = usual_request(ask, maker, key)
        return asked | {member: ask(maker, **asked)[member]}

    return request


def _root(key: str) -> str:
    return f"arn:aws:iam::{key.split(':')[4]}:root"


def _blob(ask: Ask, key: str) -> Members:
    return {"CiphertextBlob": ask("Encrypt", KeyId=key, Plaintext=MESSAGE)["CiphertextBlob"]}


def _new_grant(_ask: Ask, key: str) -> Members:
    return {"KeyId": key, "GranteePrincipal": _root(key), "RetiringPrincipal": _root(key), "Operations": ["Decrypt"]}


def _grant(ask: Ask, key: str) -> Members:
    return {"KeyId": key, "GrantId": ask("CreateGrant", **_new_grant(ask, key))["GrantId"]}


def _new_alias(_ask: Ask, key: str) -> Members:
    return {"AliasName": f"alias/{uuid4()}", "TargetKeyId": key}


def _alias(ask: Ask, key: str) -> Members:
    asked = _new_alias(ask, key)
    ask("CreateAlias", **asked)
    return {"AliasName": asked["AliasName"]}


def _old_material(ask: Ask, key: str) -> Members:
    material_id = ask("DescribeKey", KeyId=key)["KeyMetadata"]["CurrentKeyMaterialId"]
    ask("RotateKeyOnDemand", KeyId=key)
    return {"KeyId": key, "KeyMaterialId": material_id}


_REQUESTS: dict[str, Callable[[Ask, str], Members]] = {
    "CreateAlias": _new_alias,
    "CreateGrant": _new_grant,
    "Decapsulate": _checking("Encapsulate", "SharedSecretCiphertextBlob"),
    "Decrypt": lambda ask, key: {"KeyId": key, **_blob(ask, key)},
    "DeleteAlias": _alias,
    "DeriveSharedSecret": lambda _, key: {"KeyId": key, "KeyAgreementAlgorithm": "ECDH", "PublicKey": peer_key()},
    "DisableKeyMaterial": lambda ask, key: _old_material(ask, key) | {"AcceptRecentUse": True},
    "EnableKeyMaterial": _old_material,
    "Encapsulate": _with(EncapsulationAlgorithm="ML_KEM"),
    "Encrypt": _with(Plaintext=MESSAGE),
    "GenerateDataKey": _with(KeySpec="AES_256"),
    "GenerateDataKeyPair": _with(KeyPairSpec=P256),
    "GenerateDataKeyPairWithoutPlaintext": _with(KeyPairSpec=P256),
    "GenerateDataKeyWithoutPlaintext": _with(KeySpec="AES_256"),
    "GenerateMac": _with(Message=MESSAGE, MacAlgorithm="HMAC_SHA_256"),
    "GetParametersForImport": _with(**WRAPPING),
    "ImportKeyMaterial": lambda ask, key: import_request(ask, key, material_of(SYMMETRIC)) | FOR_EVER,
    "PreviewKeyPolicy": lambda _, key: {"KeyId": key, "Policy": policy(allow("kms:*", _root(key)))},
    "PutKeyPolicy": lambda _, key: {"KeyId": key, "Policy": policy(allow("kms:*", _root(key)))},
    "ReEncrypt": lambda ask, key: {"SourceKeyId": key, "DestinationKeyId": new_key(ask), **_blob(ask, key)},
    "ReplicateKey": _with(ReplicaRegion="eu-west-1"),
    "RetireGrant": _grant,
    "RevokeGrant": _grant,
    "Sign": _with(Message=MESSAGE, SigningAlgorithm="ECDSA_SHA_256"),
    "TagResource": _with(Tags=[{"TagKey": "a", "TagValue": "b"}]),
    "UntagResource": _with(TagKeys=["a"]),
    "UpdateAlias": lambda ask, key: {**_alias(ask, new_key(ask)), "TargetKeyId": key},
    "UpdateKeyDescription": _with(Description="new"),
    "UpdatePrimaryRegion": _with(PrimaryRegion="eu-west-1"),
    "Verify": _checking("Sign", "Signature"),
    "VerifyMac": _checking("GenerateMac", "Mac"),
}
