"""A service on a real region, through boto3: the three kinds of keys, access to them, and the audit records."""

import gzip
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError

from keycluster.cluster.schema.iam.services import is_managed
from tests.support.policy_region import allow, policy
from tests.support.region.callers import ROOT, Callers, Credentials
from tests.support.region.dev_region import REGION, DevRegion, dev_region

ACCOUNT = "123456789012"
ALIAS = "alias/aws/objects"
DELIVERED_S_MAX = 90.0


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.fixture(scope="module")
def service(region: DevRegion) -> Credentials:
    """The service's own credentials."""
    file = region.folder / "objects.json"
    made = region.command(
        "service", "create", "objects", "--endpoints", str(region.endpoints_file), "--save", str(file)
    )
    assert made.returncode == 0, made.stderr
    content = json.loads(file.read_text())
    ca_file = region.read()["ca_file"]
    return Credentials(region.nodes()[0].aws, ca_file, content["access_key_id"], content["secret_access_key"])


@pytest.fixture(scope="module")
def callers(region: DevRegion) -> Callers:
    return Callers(region)


def acting(service: Credentials, role: str) -> Credentials:
    """Returns the service's session in the account that has the role."""
    taken = service.boto3("sts").assume_role(RoleArn=role, RoleSessionName="objects-1")["Credentials"]
    given = taken["AccessKeyId"], taken["SecretAccessKey"], taken["SessionToken"]
    return Credentials(service.endpoint, service.ca_file, *given)


def refusal(call: Any, /, **members: Any) -> str:
    with pytest.raises(ClientError) as refused:
        call(**members)
    return str(refused.value.response["Error"]["Code"])


def test_three_kinds_of_keys(region: DevRegion, callers: Callers, service: Credentials) -> None:
    iam, kms = callers.root.boto3("iam"), callers.root.boto3("kms")
    role = iam.create_service_linked_role(AWSServiceName="objects.amazonaws.com")["Role"]
    at_work = acting(service, role["Arn"]).boto3("kms")

    # AWS managed.
    managed = kms.describe_key(KeyId=ALIAS)["KeyMetadata"]
    assert (managed["KeyManager"], managed["KeyState"]) == ("AWS", "Enabled")
    assert is_managed(managed["KeyId"])
    assert ALIAS in {alias["AliasName"] for alias in kms.list_aliases()["Aliases"]}
    assert kms.get_key_rotation_status(KeyId=managed["KeyId"])["KeyRotationEnabled"]
    shown = json.loads(kms.get_key_policy(KeyId=managed["KeyId"])["Policy"])
    assert shown["Statement"][0]["Condition"]["StringEquals"]["kms:ViaService"] == f"objects.{REGION}.amazonaws.com"
    sealed = at_work.encrypt(KeyId=ALIAS, Plaintext=b"x")["CiphertextBlob"]
    assert at_work.decrypt(CiphertextBlob=sealed)["Plaintext"] == b"x"
    key = {"KeyId": managed["KeyId"]}
    for call, members in (
        (kms.encrypt, {"KeyId": ALIAS, "Plaintext": b"x"}),
        (kms.decrypt, {"CiphertextBlob": sealed}),
        (kms.generate_data_key, {"KeyId": ALIAS, "KeySpec": "AES_256"}),
        (kms.disable_key, key),
        (kms.schedule_key_deletion, key),
        (kms.disable_key_rotation, key),
        (kms.rotate_key_on_demand, key),
        (kms.update_key_description, key | {"Description": "mine"}),
        (kms.tag_resource, key | {"Tags": [{"TagKey": "a", "TagValue": "b"}]}),
        (kms.create_grant, key | {"GranteePrincipal": ROOT, "Operations": ["Decrypt"]}),
        (kms.put_key_policy, key | {"Policy": policy(allow("kms:*", ROOT))}),
        (kms.create_alias, {"AliasName": "alias/mine", "TargetKeyId": managed["KeyId"]}),
        (kms.delete_alias, {"AliasName": ALIAS}),
    ):
        assert refusal(call, **members) == "AccessDeniedException", call

    # Customer managed: by key policy, by a grant to the role, and by one to the service principal.
    statements = allow("kms:*", ROOT), allow("kms:Encrypt", None) | {"Principal": {"Service": "objects.amazonaws.com"}}
    named = kms.create_key(Policy=policy(*statements))["KeyMetadata"]["KeyId"]
    at_work.encrypt(KeyId=named, Plaintext=b"x")
    for grantee in (
        {"GranteePrincipal": role["Arn"]},
        {
            "GranteeServicePrincipal": "objects.amazonaws.com",
            "RetiringPrincipal": ROOT,
            "Constraints": {"SourceArn": role["Arn"]},
        },
    ):
        own = kms.create_key()["KeyMetadata"]["KeyId"]
        assert refusal(at_work.encrypt, KeyId=own, Plaintext=b"x") == "AccessDeniedException"
        grant = kms.create_grant(KeyId=own, Operations=["Encrypt"], **grantee)["GrantId"]
        at_work.encrypt(KeyId=own, Plaintext=b"x")
        kms.revoke_grant(KeyId=own, GrantId=grant)
        assert refusal(at_work.encrypt, KeyId=own, Plaintext=b"x") == "AccessDeniedException"

    # AWS owned: an ordinary key of the service's own account.
    owned = service.boto3("kms").create_key()["KeyMetadata"]["Arn"]
    assert refusal(kms.describe_key, KeyId=owned) == "AccessDeniedException"

    # Revoke the service's access.
    task = iam.delete_service_linked_role(RoleName=role["RoleName"])["DeletionTaskId"]
    assert iam.get_service_linked_role_deletion_status(DeletionTaskId=task)["Status"] == "SUCCEEDED"
    assert refusal(at_work.decrypt, CiphertextBlob=sealed) == "UnrecognizedClientException"

    event = recorded(region, managed["Arn"])
    assert event["userIdentity"]["invokedBy"] == "objects.amazonaws.com"
    assert event["userIdentity"]["accountId"] == ACCOUNT


def recorded(region: DevRegion, key: str) -> dict[str, Any]:
    """Returns the record of the successful Encrypt with this key, from the customer's trail."""
    ends = time.monotonic() + DELIVERED_S_MAX
    while time.monotonic() < ends:
        for file in Path(region.folder, "objects").rglob(f"{ACCOUNT}_CloudTrail_*.json.gz"):
            for event in json.loads(gzip.decompress(file.read_bytes()))["Records"]:
                about = {resource["ARN"] for resource in event.get("resources", ())}
                if event["eventName"] == "Encrypt" and key in about and "errorCode" not in event:
                    found: dict[str, Any] = event
                    return found
        time.sleep(0.5)
    raise AssertionError("no record of it was delivered")
