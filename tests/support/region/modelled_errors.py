"""Provokes each error that botocore's model lists for each KMS operation, or explains why it can't occur.

Most errors have one rule for all their operations (`RULES`). Others need the region in a particular state, and have a
story that yields the errors it received. Each remaining error needs a reason (`why_not`).
"""

from collections.abc import Callable, Iterator
from typing import Any

import botocore.session

from keycluster.cluster.schema import limits
from keycluster.cluster.schema.keys.grants import FORMS_MAX
from keycluster.cluster.schema.operation import KeyStates
from keycluster.cluster.schema.operations import OPERATIONS
from tests.support.key_material import material_of
from tests.support.policy_region import allow, policy
from tests.support.region.done_work import connect, store_request, the_store
from tests.support.region.legal_calls import NO_STORE, RECIPIENT, ROOT, CallScene, Members, answer
from tests.support.usual_requests import (
    FOR_EVER,
    IMPORTING,
    KINDS,
    SYMMETRIC,
    fitting_key,
    import_request,
    kind_for,
    naming,
    new_key,
    usual_request,
)

Pair = tuple[str, str]
"""An operation and an error code."""
Rule = Callable[[CallScene, str], Members]
"""Returns a request of the operation that gets the rule's error."""

MODEL = botocore.session.get_session().get_service_model("kms")
PAIRS = [(name, error.name) for name in MODEL.operation_names for error in MODEL.operation_model(name).error_shapes]
MULTI_REGION = ("ReplicateKey", "UpdatePrimaryRegion")
NO_KEY = "1234abcd-12ab-44cd-86ef-1234567890ab"
NO_CLUSTER = "cluster-2a23b4cdefg"


def why_not(operation: str, code: str) -> str:
    """Returns the reason why the error can't occur, or an empty string if a test must provoke it."""
    known = OPERATIONS[operation]
    if code.startswith("Xks"):
        return "external key stores are refused as unsupported"
    if (operation, code) in _WITH_REPLICAS:
        return "it needs a replica in a certain state: tests/node/kms/upkeep/multi_region provokes it"
    if code == "InvalidGrantTokenException" and operation != "RetireGrant":
        return "a grant counts at every node when CreateGrant returns, so tokens aren't read"
    if code == "KMSInvalidStateException" and known.key_states is KeyStates.ANY:
        return "the table of key states allows the operation in every state but those of multi-Region keys"
    if code == "DependencyTimeoutException" and known.unavailable.code == "KeyUnavailableException":
        return "a node that can't serve answers this operation by KeyUnavailableException"
    return _REASONS.get((operation, code), "")


_WITH_REPLICAS = (("ReplicateKey", "AlreadyExistsException"), ("RotateKeyOnDemand", "ConflictException"))
_STAYS_ACTIVE = "a store is made on an active cluster only, which stays active, and it never gets another one"
_REASONS = {
    ("ConnectCustomKeyStore", "CloudHsmClusterNotActiveException"): _STAYS_ACTIVE,
    ("UpdateCustomKeyStore", "CloudHsmClusterNotActiveException"): _STAYS_ACTIVE,
    ("UpdateCustomKeyStore", "CloudHsmClusterInvalidConfigurationException"): "a store never gets another cluster",
    ("ConnectCustomKeyStore", "CloudHsmClusterInvalidConfigurationException"): (
        "Connect returns before an HSM is asked: ConnectionErrorCode tells what is wrong with them"
    ),
    ("CreateAlias", "InvalidAliasNameException"): "as at AWS, a bad name is invalid and a reserved one not authorized",
    ("CreateKey", "InvalidArnException"): "no member is an ARN; one in the policy makes that malformed",
    ("EnableKey", "LimitExceededException"): "the quota counts disabled keys too",
    ("GetPublicKey", "InvalidKeyUsageException"): "every key pair has a public key, and other keys are unsupported",
    ("ListRetirableGrants", "NotFoundException"): "it names no key, and an unknown principal is an invalid ARN",
    ("PutKeyPolicy", "UnsupportedOperationException"): "every kind of key takes a policy",
}


def _usual(scene: CallScene, operation: str) -> Members:
    if OPERATIONS[operation].key_states is None:
        return {"ListRetirableGrants": {"RetiringPrincipal": ROOT}, "GenerateRandom": {"NumberOfBytes": 8}}.get(
            operation, {}
        )
    return usual_request(scene.ask, operation, fitting_key(scene.ask, operation))


def _with(**members: Any) -> Rule:
    return lambda scene, operation: _usual(scene, operation) | members


def _after(change: str) -> Rule:
    def rule(scene: CallScene, operation: str) -> Members:
        key = fitting_key(scene.ask, operation)
        request = usual_request(scene.ask, operation, key)
        if operation != "CancelKeyDeletion":  # That operation is the one that fails on an enabled key.
            scene.ask(change, KeyId=key)
        return request

    return rule


def _not_found(scene: CallScene, operation: str) -> Members:
    if operation == "DeleteAlias":
        return {"AliasName": "alias/none"}
    return naming(_usual(scene, operation), NO_KEY)


def _invalid_arn(scene: CallScene, operation: str) -> Members:
    if operation == "ListRetirableGrants":
        return {"RetiringPrincipal": "nobody"}
    return naming(_usual(scene, operation), "arn:aws:kms:nonsense")


def _other_usage(scene: CallScene, operation: str) -> Members:
    unfit = scene.shared if operation in KINDS else new_key(scene.ask, **kind_for("Sign"))
    request = naming(_usual(scene, operation), unfit)
    if operation in ("Decrypt", "ReEncrypt"):  # A real blob would name another key, and that error is reported first.
        algorithm = "EncryptionAlgorithm" if operation == "Decrypt" else "SourceEncryptionAlgorithm"
        return request | {"CiphertextBlob": bytes(256), algorithm: "RSAES_OAEP_SHA_256"}
    return request


def _unsupported(scene: CallScene, operation: str) -> Members:
    request = _usual(scene, operation)
    if operation in (*IMPORTING, "GetPublicKey", *MULTI_REGION):
        return naming(request, scene.shared)
    if operation in ("ListKeyRotations", "GetKeyRotationStatus"):
        return naming(request, new_key(scene.ask, **_in_store(scene)))
    if operation == "RotateKeyOnDemand":
        return naming(request, new_key(scene.ask, **kind_for("Sign")))
    if "Rotat" in operation:
        return naming(request, new_key(scene.ask, Origin="EXTERNAL"))
    if operation == "CreateKey":
        return _in_store(scene) | {"MultiRegion": True}
    own = {"GenerateRandom": {"Recipient": RECIPIENT}}
    return request | own.get(operation, {"KeyPairSpec": "SM2"})


def _cut(member: str) -> Rule:
    def rule(scene: CallScene, operation: str) -> Members:
        request = _usual(scene, operation)
        return request | {member: request[member][:-1]}

    return rule


def _invalid_ciphertext(scene: CallScene, operation: str) -> Members:
    members = {"Decapsulate": "SharedSecretCiphertextBlob", "ImportKeyMaterial": "EncryptedKeyMaterial"}
    return _cut(members.get(operation, "CiphertextBlob"))(scene, operation)


def _other_material(scene: CallScene, operation: str) -> Members:
    return import_request(scene.ask, fitting_key(scene.ask, operation), material_of(SYMMETRIC, 1)) | FOR_EVER


def _over_limit(scene: CallScene, operation: str) -> Members:
    if operation in ("CreateKey", "PutKeyPolicy", "ReplicateKey"):
        return _usual(scene, operation) | {"Policy": policy(allow("kms:*", ROOT)).ljust(limits.POLICY_BYTES_MAX + 1)}
    request = _usual(scene, operation)
    key = request.get("KeyId") or request["TargetKeyId"]
    if operation == "TagResource":
        tags = [{"TagKey": f"{number}", "TagValue": ""} for number in range(limits.TAGS_PER_KEY_MAX)]
        scene.kms.tag_resource(KeyId=key, Tags=tags)
    elif operation == "RotateKeyOnDemand":
        for _ in range(limits.ON_DEMAND_ROTATIONS_MAX):
            scene.kms.rotate_key_on_demand(KeyId=key)
    elif operation == "CreateGrant":
        for number in range(FORMS_MAX):
            scene.kms.create_grant(**request, Constraints={"EncryptionContextSubset": {f"{number}": "any"}})
    else:
        for _ in range(limits.ALIASES_PER_KEY_MAX):
            scene.kms.create_alias(AliasName=scene.name("alias/many-"), TargetKeyId=key)
    return request


def _reserved_tag(scene: CallScene, operation: str) -> Members:
    tags = {"TagKeys": ["aws:a"]} if operation == "UntagResource" else {"Tags": [{"TagKey": "aws:a", "TagValue": ""}]}
    return _usual(scene, operation) | tags


def _in_store(scene: CallScene) -> Members:
    return {"Origin": "AWS_CLOUDHSM", "CustomKeyStoreId": the_store(scene)["CustomKeyStoreId"]}


def _of_store(operation: str, store: str) -> Members:
    more = {
        "CreateKey": {"Origin": "AWS_CLOUDHSM"},
        "GenerateRandom": {"NumberOfBytes": 8},
        "UpdateCustomKeyStore": {"KeyStorePassword": "not the password"},
    }
    return {"CustomKeyStoreId": store, **more.get(operation, {})}


RULES: dict[str, Rule] = {
    "AlreadyExistsException": lambda scene, _: {"AliasName": scene.alias(), "TargetKeyId": scene.shared},
    "CloudHsmClusterInUseException": lambda scene, _: store_request(scene, "another"),
    "CustomKeyStoreNotFoundException": lambda _, operation: _of_store(operation, NO_STORE),
    "DisabledException": _after("DisableKey"),
    "DryRunOperationException": _with(DryRun=True),
    "IncorrectKeyException": lambda scene, operation: naming(_usual(scene, operation), scene.shared),
    "IncorrectKeyMaterialException": _other_material,
    "IncorrectTrustAnchorException": lambda scene, _: (
        store_request(scene, "another") | {"TrustAnchorCertificate": scene.certificate}
    ),
    "InvalidArnException": _invalid_arn,
    "InvalidCiphertextException": _invalid_ciphertext,
    "InvalidGrantIdException": _with(GrantId="none"),
    "InvalidGrantTokenException": lambda *_: {"GrantToken": "none"},
    "InvalidImportTokenException": _cut("ImportToken"),
    "InvalidKeyUsageException": _other_usage,
    "InvalidMarkerException": _with(Marker="none"),
    "KMSInvalidMacException": _cut("Mac"),
    "KMSInvalidSignatureException": _cut("Signature"),
    "KMSInvalidStateException": _after("ScheduleKeyDeletion"),
    "LimitExceededException": _over_limit,
    "MalformedPolicyDocumentException": _with(Policy="{"),
    "NotFoundException": _not_found,
    "TagException": _reserved_tag,
    "UnsupportedOperationException": _unsupported,
}
# Each store needs an HSM cluster, so this is tested in memory.
_TOO_MANY_STORES = "CreateCustomKeyStore", "LimitExceededException"
BY_RULE = [pair for pair in PAIRS if pair[1] in RULES and not why_not(*pair) and pair != _TOO_MANY_STORES]


def errors_of_a_store(scene: CallScene) -> Iterator[Pair]:
    """Takes the account's store through its states. Afterwards it is disconnected, and has a wrong password."""
    kms, store = scene.kms, the_store(scene)
    store_id = store["CustomKeyStoreId"]

    def refused(operation: str, request: Members | None = None) -> Pair:
        request = request or _of_store(operation, store_id)
        return operation, answer(lambda **members: scene.ask(operation, **members), request)

    new_key(scene.ask, **_in_store(scene))
    yield refused("CreateCustomKeyStore", store_request(scene, store["CustomKeyStoreName"]))
    yield refused("CreateCustomKeyStore", store_request(scene, "another") | {"CloudHsmClusterId": NO_CLUSTER})
    yield from map(refused, ("UpdateCustomKeyStore", "DeleteCustomKeyStore"))
    scene.lose_an_hsm()
    yield refused("CreateKey")
    kms.disconnect_custom_key_store(CustomKeyStoreId=store_id)
    yield from map(refused, ("CreateKey", "GenerateRandom", "DisconnectCustomKeyStore", "DeleteCustomKeyStore"))
    yield refused("UpdateCustomKeyStore", {"CustomKeyStoreId": store_id, "CloudHsmClusterId": NO_CLUSTER})
    kms.update_custom_key_store(**_of_store("UpdateCustomKeyStore", store_id))
    assert connect(scene) == "FAILED"
    yield refused("ConnectCustomKeyStore")
    kms.disconnect_custom_key_store(CustomKeyStoreId=store_id)
