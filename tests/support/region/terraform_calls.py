"""The calls that Terraform's AWS provider makes for a key with a policy, an alias and a grant.

This runs without the provider; tests/integrations/test_terraform.py runs the real one. The calls, their order and their
fields come from its source (`internal/service/kms` of hashicorp/terraform-provider-aws). It reads back everything that
it creates, and any mismatch appears as a difference in the next plan.
"""

import json
from typing import Any

from tests.support.policy_region import allow, policy
from tests.support.region.callers import ACCOUNT, ROOT, Callers

ALIAS = "alias/orders"
RIGHTS = (
    "CreateKey", "TagResource", "EnableKeyRotation", "DescribeKey", "GetKeyPolicy", "GetKeyRotationStatus",
    "ListResourceTags", "PutKeyPolicy", "ScheduleKeyDeletion", "CreateAlias", "ListAliases", "DeleteAlias",
    "CreateGrant", "ListGrants", "RevokeGrant",
)  # fmt: skip


def read_key(kms: Any, key: str) -> dict[str, Any]:
    """Returns the attributes that the provider stores for an `aws_kms_key`."""
    metadata = kms.describe_key(KeyId=key)["KeyMetadata"]
    return {
        "description": metadata["Description"],
        "key_usage": metadata["KeyUsage"],
        "customer_master_key_spec": metadata["CustomerMasterKeySpec"],
        "is_enabled": metadata["Enabled"],
        "multi_region": metadata["MultiRegion"],
        "policy": json.loads(kms.get_key_policy(KeyId=key, PolicyName="default")["Policy"]),
        "enable_key_rotation": kms.get_key_rotation_status(KeyId=key)["KeyRotationEnabled"],
        "tags": {tag["TagKey"]: tag["TagValue"] for tag in kms.list_resource_tags(KeyId=key)["Tags"]},
    }


def read_alias(kms: Any) -> str | None:
    """Returns the id of the alias's target key, if the alias exists."""
    pages = kms.get_paginator("list_aliases").paginate()
    found = [entry["TargetKeyId"] for page in pages for entry in page["Aliases"] if entry["AliasName"] == ALIAS]
    return found[0] if found else None


def read_grant(kms: Any, key: str, grant: str) -> dict[str, Any] | None:
    listed = kms.list_grants(KeyId=key, Limit=100)
    assert not listed["Truncated"]
    return next((entry for entry in listed["Grants"] if entry["GrantId"] == grant), None)


def create_read_change_destroy(callers: Callers) -> None:
    """Runs the resources' whole life cycle, with a role that has only the permissions needed."""
    callers.user("orders", allow("kms:ListKeys"))
    kms = callers.role("terraform", allow([f"kms:{right}" for right in RIGHTS])).boto3()
    user = f"arn:aws:iam::{ACCOUNT}:user/orders"
    narrow = policy(allow("kms:*", ROOT), allow("kms:Encrypt", user, Sid="Orders"))
    wanted = {
        "description": "orders",
        "key_usage": "ENCRYPT_DECRYPT",
        "customer_master_key_spec": "SYMMETRIC_DEFAULT",
        "is_enabled": True,
        "multi_region": False,
        "policy": json.loads(narrow),
        "enable_key_rotation": True,
        "tags": {"team": "shop"},
    }

    # aws_kms_key
    key = kms.create_key(
        BypassPolicyLockoutSafetyCheck=False,
        CustomerMasterKeySpec="SYMMETRIC_DEFAULT",
        KeyUsage="ENCRYPT_DECRYPT",
        Description="orders",
        Policy=narrow,
        Tags=[{"TagKey": "team", "TagValue": "shop"}],
    )["KeyMetadata"]["KeyId"]
    kms.enable_key_rotation(KeyId=key)
    assert read_key(kms, key) == wanted

    # aws_kms_alias
    kms.create_alias(AliasName=ALIAS, TargetKeyId=key)
    assert read_alias(kms) == key

    # aws_kms_grant. The provider also sends the unused constraint, empty.
    constraints: dict[str, dict[str, str]] = {"EncryptionContextEquals": {}, "EncryptionContextSubset": {"app": "shop"}}
    members = {"GranteePrincipal": user, "Operations": ["Decrypt", "Encrypt"], "Name": "orders"}
    grant = kms.create_grant(KeyId=key, **members, Constraints=constraints)["GrantId"]
    found = read_grant(kms, key, grant)
    assert found is not None
    assert {name: found[name] for name in members} == members
    assert found["Constraints"] == {"EncryptionContextSubset": {"app": "shop"}}

    # Update the policy.
    wider = policy(allow("kms:*", ROOT), allow(["kms:Encrypt", "kms:Decrypt"], user, Sid="Orders"))
    kms.put_key_policy(KeyId=key, PolicyName="default", Policy=wider, BypassPolicyLockoutSafetyCheck=False)
    assert read_key(kms, key) == wanted | {"policy": json.loads(wider)}

    # destroy
    kms.revoke_grant(KeyId=key, GrantId=grant)
    assert read_grant(kms, key, grant) is None
    kms.delete_alias(AliasName=ALIAS)
    assert read_alias(kms) is None
    kms.schedule_key_deletion(KeyId=key, PendingWindowInDays=7)
    assert kms.describe_key(KeyId=key)["KeyMetadata"]["KeyState"] == "PendingDeletion"
