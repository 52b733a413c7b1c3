"""IAM's managed policies, renames and access key uses at a real region, through boto3 and an open native connection."""

import json
import re
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from keycluster import Credentials, KeyClient, errors, read_endpoints
from tests.support.policy_region import allow, policy
from tests.support.region.callers import ACCOUNT, ROOT, Callers


async def test_a_renamed_user_keeps_its_access_on_an_open_connection(region):
    """The key policy goes on naming the old ARN, and gives nothing to a new user of that name."""
    callers = Callers(region)
    iam, kms, arn = callers.root.boto3("iam"), callers.root.boto3("kms"), f"arn:aws:iam::{ACCOUNT}:user"
    old = callers.user("maiden", allow("kms:ListKeys"))
    key = kms.create_key(Policy=policy(allow("kms:*", ROOT), allow("kms:Encrypt", f"{arn}/maiden")))["KeyMetadata"][
        "Arn"
    ]

    def client(user):
        credentials = Credentials(user.access_key_id, user.secret_access_key)
        return KeyClient(replace(read_endpoints(region.endpoints_file), credentials=credentials))

    async with client(old) as connected:
        await connected.encrypt(key_id=key, plaintext=b"x")
        await trio.to_thread.run_sync(lambda: iam.update_user(UserName="maiden", NewUserName="married", NewPath="/a/"))
        await connected.encrypt(key_id=key, plaintext=b"x")
        assert (await connected.sts.get_caller_identity()).arn == f"{arn}/a/married"
    assert old.boto3("sts").get_caller_identity()["Arn"] == f"{arn}/a/married"
    async with client(callers.user("maiden", allow("kms:ListKeys"))) as namesake:
        with pytest.raises(errors.AccessDeniedException):
            await namesake.encrypt(key_id=key, plaintext=b"x")


def test_a_policy_version_comes_back_unchanged(region):
    iam = Callers(region).root.boto3("iam")
    document = policy(allow("kms:Encrypt") | {"Condition": {"StringEquals": {"kms:EncryptionContext:a": "1+1%20<&>"}}})
    arn = iam.create_policy(PolicyName="round-trip", PolicyDocument=policy(allow("kms:*")))["Policy"]["Arn"]
    iam.create_policy_version(PolicyArn=arn, PolicyDocument=document, SetAsDefault=True)
    versions = iam.list_policy_versions(PolicyArn=arn)["Versions"]
    assert [(one["VersionId"], one["IsDefaultVersion"]) for one in versions] == [("v2", True), ("v1", False)]
    assert iam.get_policy_version(PolicyArn=arn, VersionId="v2")["PolicyVersion"]["Document"] == json.loads(document)


def test_every_node_learns_the_last_use_of_an_access_key(region):
    callers = Callers(region)
    user = callers.user("used", allow("kms:ListKeys"))
    elsewhere = replace(callers.root, endpoint=region.nodes()[1].aws).boto3("iam")

    def last_use():
        return elsewhere.get_access_key_last_used(AccessKeyId=user.access_key_id)["AccessKeyLastUsed"]

    assert last_use() == {"ServiceName": "N/A", "Region": "N/A"}
    user.boto3("kms").list_keys()
    deadline = time.monotonic() + 60
    while "LastUsedDate" not in last_use():
        assert time.monotonic() < deadline
        time.sleep(0.2)
    assert (last_use()["ServiceName"], last_use()["Region"]) == ("kms", "us-east-1")


def test_the_example_of_the_manual_gives_a_team_its_keys(region):
    callers = Callers(region)
    program, _ = re.findall(
        r"```python\n(.*?)```", (Path(__file__).parents[3] / "docs/access/policies.md").read_text(), re.DOTALL
    )
    subprocess.run([sys.executable, "-c", program], env=callers.root.variables, check=True, timeout=60)
    created = callers.root.boto3("iam").create_access_key(UserName="alice")["AccessKey"]
    alice = replace(callers.root, access_key_id=created["AccessKeyId"], secret_access_key=created["SecretAccessKey"])
    kms = alice.boto3("kms")
    own, other = (
        callers.root.boto3("kms").create_key(Tags=[{"TagKey": "team", "TagValue": team}])["KeyMetadata"]["Arn"]
        for team in ("payments", "search")
    )
    kms.encrypt(KeyId=own, Plaintext=b"x")
    with pytest.raises(kms.exceptions.ClientError, match="AccessDenied"):
        kms.encrypt(KeyId=other, Plaintext=b"x")
