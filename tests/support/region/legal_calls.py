"""KMS calls that a region can execute, which together have a valid value for each field of each supported request.

A call is a pair of its fields and the expected error code, since a valid value can ask for something unavailable.
DryRun is such a case: AWS reports its success as an error. These calls don't modify the account's custom key store;
those that do are in `done_work.py`.
"""

import os
import signal
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

from botocore import xform_name
from botocore.exceptions import ClientError

from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.dev_region import REGION, DevRegion

ACCOUNT = "123456789012"
ROOT = f"arn:aws:iam::{ACCOUNT}:root"
CONTEXT = {"app": "räksmörgås"}
NO_STORE = "cks-1234567890abcdef0"
RECIPIENT = {"KeyEncryptionAlgorithm": "RSAES_OAEP_SHA_256", "AttestationDocument": b"document"}
SERVICE = "dynamodb.amazonaws.com"
TABLE_ARN = f"arn:aws:dynamodb:{REGION}:{ACCOUNT}:table/Orders"
XKS = {
    "XksProxyUriEndpoint": "https://xks.example.com",
    "XksProxyUriPath": "/keys/kms/xks/v1",
    "XksProxyVpcEndpointServiceName": "com.amazonaws.vpce.us-east-1.vpce-svc-example1",
    "XksProxyVpcEndpointServiceOwner": ACCOUNT,
    "XksProxyAuthenticationCredential": {"AccessKeyId": "A" * 20, "RawSecretAccessKey": "a" * 43},
    "XksProxyConnectivity": "PUBLIC_ENDPOINT",
}

Members = dict[str, Any]
Call = tuple[Members, str]


def answer(call: Callable[..., Any], members: Members) -> str:
    """Returns the call's error code, or an empty string on success."""
    try:
        call(**members)
    except ClientError as refused:
        return str(refused.response["Error"]["Code"])
    return ""


class CallScene:
    """Creates the resources that calls need. `key` and similar methods return a new one each time."""

    def __init__(self, region: DevRegion, clients: dict[str, Any], *, role: str, web_role: str, token: str) -> None:
        """`token` is an identity token that can assume `web_role`. Roles are given as ARNs."""
        self.region, self.clients, self.kms, self.iam = region, clients, clients["kms"], clients["iam"]
        self.certificate = "".join(Path(region.read()["ca_file"]).read_text().partition("END CERTIFICATE-----\n")[:2])
        self.role_to_take, self.web_role, self.token = role, web_role, token
        self._numbers = count(1)
        self.shared = self.key()
        """A key for calls that don't modify it."""

    def ask(self, operation: str, **members: Any) -> Members:
        return getattr(self.kms, xform_name(operation))(**members)

    def lose_an_hsm(self) -> None:
        os.kill(self.region.hsms()[0], signal.SIGKILL)

    def name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def key(self, *, state: str = "Enabled") -> str:
        key: str = self.kms.create_key()["KeyMetadata"]["KeyId"]
        if state == "PendingDeletion":
            self.kms.schedule_key_deletion(KeyId=key, PendingWindowInDays=7)
        return key

    def alias(self) -> str:
        alias = self.name("alias/of-scene-")
        self.kms.create_alias(AliasName=alias, TargetKeyId=self.shared)
        return alias

    def blob(self) -> bytes:
        blob: bytes = self.kms.encrypt(KeyId=self.shared, Plaintext=b"x", EncryptionContext=CONTEXT)["CiphertextBlob"]
        return blob

    def grant(self) -> dict[str, str]:
        """Creates a grant. Returns its GrantId and GrantToken."""
        made: dict[str, str] = self.kms.create_grant(
            KeyId=self.shared, GranteePrincipal=ROOT, RetiringPrincipal=ROOT, Operations=["Decrypt"]
        )
        return made

    @property
    def arn(self) -> str:
        return f"arn:aws:kms:{REGION}:{ACCOUNT}:key/{self.shared}"

    def user(self, *, policy_name: str = "") -> str:
        name = self.name("user-")
        self.iam.create_user(UserName=name)
        if policy_name:
            self.iam.put_user_policy(UserName=name, PolicyName=policy_name, PolicyDocument=POLICY)
        return name

    def access_key(self, user: str) -> str:
        key: str = self.iam.create_access_key(UserName=user)["AccessKey"]["AccessKeyId"]
        return key

    def role(self, *, policy_name: str = "") -> str:
        name = self.name("role-")
        self.iam.create_role(RoleName=name, AssumeRolePolicyDocument=TRUST)
        if policy_name:
            self.iam.put_role_policy(RoleName=name, PolicyName=policy_name, PolicyDocument=POLICY)
        return name

    def service(self) -> str:
        """Registers a service that the account can give access to, and returns its principal."""
        name = self.name("service")
        self.region.command("service", "create", name, "--endpoints", str(self.region.endpoints_file))
        return f"{name}.amazonaws.com"

    def linked_role(self) -> str:
        role: str = self.iam.create_service_linked_role(AWSServiceName=self.service())["Role"]["RoleName"]
        return role


POLICY = policy(allow("kms:Encrypt"))
TRUST = trust_policy({"AWS": ROOT})
KEY_POLICY = policy(allow("kms:*", ROOT))


def _create_grant(scene: CallScene) -> list[Call]:
    grant = {
        "KeyId": scene.shared,
        "GranteePrincipal": ROOT,
        "RetiringPrincipal": ROOT,
        "Operations": ["Decrypt"],
        "Constraints": {"EncryptionContextSubset": CONTEXT},
        "GrantTokens": [scene.grant()["GrantToken"]],
        "Name": "of:the/scene_1-",
    }
    of_service = {
        "KeyId": scene.shared,
        "GranteeServicePrincipal": SERVICE,
        "RetiringServicePrincipal": SERVICE,
        "Operations": ["Decrypt"],
        "Constraints": {"SourceArn": TABLE_ARN},
    }
    return [(grant, ""), (grant | {"DryRun": True}, DRY_RUN), (of_service, "")]


def _create_key(_scene: CallScene) -> list[Call]:
    key = {
        "Policy": KEY_POLICY,
        "Description": "größe",
        "KeyUsage": "ENCRYPT_DECRYPT",
        "CustomerMasterKeySpec": "SYMMETRIC_DEFAULT",
        "Origin": "AWS_KMS",
        "BypassPolicyLockoutSafetyCheck": True,
        "Tags": [{"TagKey": "a", "TagValue": ""}],
        "MultiRegion": False,
    }
    in_store = {"Origin": "AWS_CLOUDHSM", "CustomKeyStoreId": NO_STORE}
    external = {"Origin": "EXTERNAL_KEY_STORE", "CustomKeyStoreId": NO_STORE, "XksKeyId": "bb8562717f809024"}
    return [(key, ""), ({"KeySpec": "SYMMETRIC_DEFAULT"}, ""), (in_store, NOT_FOUND), (external, UNSUPPORTED)]


def _decrypt(scene: CallScene) -> list[Call]:
    key, blob = {"KeyId": scene.arn}, {"CiphertextBlob": scene.blob(), "EncryptionContext": CONTEXT}
    whole = {**key, **blob, "GrantTokens": ["any"], "EncryptionAlgorithm": SYMMETRIC}
    by_key = {**key, "DryRun": True, "DryRunModifiers": ["IGNORE_CIPHERTEXT"]}
    return [(blob, ""), (whole, ""), (by_key, DRY_RUN), (blob | {"Recipient": RECIPIENT}, UNSUPPORTED)]


def _re_encrypt(scene: CallScene) -> list[Call]:
    members = {
        "CiphertextBlob": scene.blob(),
        "SourceEncryptionContext": CONTEXT,
        "SourceKeyId": scene.shared,
        "DestinationKeyId": scene.alias(),
        "DestinationEncryptionContext": {"app": "other"},
        "SourceEncryptionAlgorithm": SYMMETRIC,
        "DestinationEncryptionAlgorithm": SYMMETRIC,
        "GrantTokens": ["any"],
    }
    keys = {"SourceKeyId": scene.shared, "DestinationKeyId": scene.shared}
    return [(members, ""), ({**keys, "DryRun": True, "DryRunModifiers": ["IGNORE_CIPHERTEXT"]}, DRY_RUN)]


def _encrypt(scene: CallScene) -> list[Call]:
    members = {
        "KeyId": scene.shared,
        "Plaintext": bytes(4_096),
        "EncryptionContext": CONTEXT,
        "GrantTokens": ["any"],
        "EncryptionAlgorithm": SYMMETRIC,
    }
    return [(members, ""), (members | {"DryRun": True}, DRY_RUN)]


def _data_key(scene: CallScene) -> list[Call]:
    members = {"KeyId": scene.shared, "EncryptionContext": CONTEXT, "KeySpec": "AES_256", "GrantTokens": ["any"]}
    return [
        (members, ""),
        ({"KeyId": scene.shared, "NumberOfBytes": 1_024}, ""),
        (members | {"DryRun": True}, DRY_RUN),
    ]


def _create_store(scene: CallScene) -> list[Call]:
    store = {
        "CustomKeyStoreName": "ours",
        "CustomKeyStoreType": "AWS_CLOUDHSM",
        "CloudHsmClusterId": "cluster-2a23b4cdefg",
        "TrustAnchorCertificate": scene.certificate,
        "KeyStorePassword": "kmsPswd",
    }
    external = {"CustomKeyStoreName": "theirs", "CustomKeyStoreType": "EXTERNAL_KEY_STORE"}
    return [(store, "CloudHsmClusterNotFoundException"), (external | XKS, UNSUPPORTED)]


def _update_store(_scene: CallScene) -> list[Call]:
    cluster = {"KeyStorePassword": "kmsPswd", "CloudHsmClusterId": "cluster-2a23b4cdefg"}
    store = {"CustomKeyStoreId": NO_STORE}
    return [(store | cluster | {"NewCustomKeyStoreName": "theirs"}, NOT_FOUND), (store | XKS, "ValidationException")]


def _retire(scene: CallScene) -> list[Call]:
    by_id = {"KeyId": scene.arn, "GrantId": scene.grant()["GrantId"]}
    return [({"GrantToken": scene.grant()["GrantToken"]}, ""), (by_id | {"DryRun": True}, DRY_RUN), (by_id, "")]


def _revoke(scene: CallScene) -> list[Call]:
    by_id = {"KeyId": scene.shared, "GrantId": scene.grant()["GrantId"]}
    return [(by_id | {"DryRun": True}, DRY_RUN), (by_id, "")]


def _page(call: Callable[..., Any], **members: Any) -> Call:
    """Returns the call for the page after the first entry."""
    first = call(**members, Limit=1)
    return {**members, "Limit": 1, "Marker": first["NextMarker"]}, ""


def _keys(scene: CallScene) -> list[Call]:
    scene.key()
    return [_page(scene.kms.list_keys, ResourceOwners=["SELF"])]


def _rotations(scene: CallScene) -> list[Call]:
    key = scene.key()
    for _ in range(2):
        scene.kms.rotate_key_on_demand(KeyId=key)
    return [_page(scene.kms.list_key_rotations, KeyId=key, IncludeKeyMaterial="ALL_KEY_MATERIAL")]


def _aliases(scene: CallScene) -> list[Call]:
    scene.alias(), scene.alias()
    return [_page(scene.kms.list_aliases, KeyId=scene.shared)]


def _tags(scene: CallScene) -> list[Call]:
    scene.kms.tag_resource(KeyId=scene.shared, Tags=[{"TagKey": key, "TagValue": "1"} for key in "ab"])
    return [_page(scene.kms.list_resource_tags, KeyId=scene.shared)]


def _grants(scene: CallScene) -> list[Call]:
    grants = [scene.grant() for _ in range(2)]
    by_service = {"KeyId": scene.shared, "GranteeServicePrincipal": SERVICE}
    return [
        _page(scene.kms.list_grants, KeyId=scene.shared, GranteePrincipal=ROOT),
        ({"KeyId": scene.shared, "GrantId": grants[0]["GrantId"]}, ""),
        (by_service, "AccessDeniedException"),
    ]


def _retirable(scene: CallScene) -> list[Call]:
    scene.grant(), scene.grant()
    by_service = {"RetiringServicePrincipal": SERVICE}
    return [_page(scene.kms.list_retirable_grants, RetiringPrincipal=ROOT), (by_service, "AccessDeniedException")]


def _policies(scene: CallScene) -> list[Call]:
    """A key has one policy, so no response has a marker."""
    return [
        ({"KeyId": scene.shared, "Limit": 1}, ""),
        ({"KeyId": scene.shared, "Marker": "any"}, "InvalidMarkerException"),
    ]


def _of_store(_scene: CallScene) -> list[Call]:
    return [({"CustomKeyStoreId": NO_STORE}, NOT_FOUND)]


def _of_key(state: str = "Enabled") -> Callable[[CallScene], list[Call]]:
    return lambda scene: [({"KeyId": scene.key(state=state)}, "")]


DRY_RUN = "DryRunOperationException"
UNSUPPORTED = "UnsupportedOperationException"
NOT_FOUND = "CustomKeyStoreNotFoundException"
SYMMETRIC = "SYMMETRIC_DEFAULT"

KMS: dict[str, Callable[[CallScene], list[Call]]] = {
    "CancelKeyDeletion": _of_key("PendingDeletion"),
    "ConnectCustomKeyStore": _of_store,
    "CreateAlias": lambda scene: [({"AliasName": scene.name("alias/a/b_"), "TargetKeyId": scene.arn}, "")],
    "CreateCustomKeyStore": _create_store,
    "CreateGrant": _create_grant,
    "CreateKey": _create_key,
    "Decrypt": _decrypt,
    "DeleteAlias": lambda scene: [({"AliasName": scene.alias()}, "")],
    "DeleteCustomKeyStore": _of_store,
    "DescribeCustomKeyStores": lambda _: [
        ({"Limit": 1}, ""),
        ({"CustomKeyStoreId": NO_STORE}, NOT_FOUND),
        ({"CustomKeyStoreName": "ours"}, NOT_FOUND),
        ({"Marker": "any"}, "InvalidMarkerException"),
    ],
    "DescribeKey": lambda scene: [({"KeyId": scene.alias(), "GrantTokens": ["any"]}, "")],
    "DisableKey": _of_key(),
    "DisableKeyRotation": _of_key(),
    "DisconnectCustomKeyStore": _of_store,
    "EnableKey": _of_key(),
    "EnableKeyRotation": lambda scene: [({"KeyId": scene.key(), "RotationPeriodInDays": 90}, "")],
    "Encrypt": _encrypt,
    "GenerateDataKey": lambda scene: [
        *_data_key(scene),
        ({"KeyId": scene.shared, "KeySpec": "AES_128", "Recipient": RECIPIENT}, UNSUPPORTED),
    ],
    "GenerateDataKeyWithoutPlaintext": _data_key,
    "GenerateRandom": lambda _: [
        ({"NumberOfBytes": 1}, ""),
        ({"NumberOfBytes": 1, "CustomKeyStoreId": NO_STORE}, NOT_FOUND),
        ({"NumberOfBytes": 1, "Recipient": RECIPIENT}, UNSUPPORTED),
    ],
    "GetKeyLastUsage": _of_key(),
    "GetKeyPolicy": lambda scene: [({"KeyId": scene.shared, "PolicyName": "default"}, "")],
    "GetKeyRotationStatus": _of_key(),
    "ListAliases": _aliases,
    "ListGrants": _grants,
    "ListKeyPolicies": _policies,
    "ListKeyRotations": _rotations,
    "ListKeys": _keys,
    "ListResourceTags": _tags,
    "ListRetirableGrants": _retirable,
    "PutKeyPolicy": lambda scene: [
        (
            {
                "KeyId": scene.key(),
                "PolicyName": "default",
                "Policy": KEY_POLICY,
                "BypassPolicyLockoutSafetyCheck": True,
            },
            "",
        )
    ],
    "ReEncrypt": _re_encrypt,
    "RetireGrant": _retire,
    "RevokeGrant": _revoke,
    "RotateKeyOnDemand": _of_key(),
    "ScheduleKeyDeletion": lambda scene: [({"KeyId": scene.key(), "PendingWindowInDays": 7}, "")],
    "TagResource": lambda scene: [({"KeyId": scene.shared, "Tags": [{"TagKey": "größe", "TagValue": "+-=._:/@"}]}, "")],
    "UntagResource": lambda scene: [({"KeyId": scene.shared, "TagKeys": ["none"]}, "")],
    "UpdateAlias": lambda scene: [({"AliasName": scene.alias(), "TargetKeyId": scene.key()}, "")],
    "UpdateCustomKeyStore": _update_store,
    "UpdateKeyDescription": lambda scene: [({"KeyId": scene.key(), "Description": ""}, "")],
}
