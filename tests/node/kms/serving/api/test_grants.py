"""Grants through boto3: every response field, pagination and errors."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
import trio
from botocore.exceptions import ClientError

from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.serving.handlers.keys import grants
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT, REGION
from tests.support.node.kms.serving.api.aws_clients import boto, newest_region, served
from tests.support.node.kms.serving.api.region import ServingRegion

ROOT, OTHER = (f"arn:aws:iam::{account}:root" for account in (ACCOUNT, OTHER_ACCOUNT))


async def with_boto(region: ServingRegion, use: Callable[[Any], Any]) -> Any:
    async with served(region) as url:
        return await trio.to_thread.run_sync(use, boto(url))


def code_of(call: Callable[..., Any], **members: Any) -> tuple[str, str]:
    with pytest.raises(ClientError) as refused:
        call(**members)
    error = refused.value.response["Error"]
    return error["Code"], error["Message"]


async def test_a_grant_is_listed_as_it_was_created() -> None:
    """Both lists show it, with AWS's order of operations and no extra field."""
    region = newest_region()
    key = region.add_key()
    arn = f"arn:aws:kms:{REGION}:{ACCOUNT}:key/{key.key_id}"

    def use(kms: Any) -> None:
        made = kms.create_grant(
            KeyId=key.key_id,
            GranteePrincipal=OTHER,
            RetiringPrincipal=ROOT,
            Operations=["Encrypt", "Decrypt"],
            Constraints={"EncryptionContextSubset": {"App": "shop"}},
            Name="orders",
        )
        [listed] = kms.list_grants(KeyId=arn)["Grants"]
        [retirable] = kms.list_retirable_grants(RetiringPrincipal=ROOT)["Grants"]
        assert listed.pop("CreationDate") == retirable.pop("CreationDate")
        expected = {
            "KeyId": arn,
            "GrantId": made["GrantId"],
            "Name": "orders",
            "GranteePrincipal": OTHER,
            "RetiringPrincipal": ROOT,
            "IssuingAccount": ROOT,
            "Operations": ["Decrypt", "Encrypt"],
            "Constraints": {"EncryptionContextSubset": {"App": "shop"}},
        }
        assert listed == retirable == expected
        kms.encrypt(KeyId=key.key_id, Plaintext=b"x", GrantTokens=[made["GrantToken"]])
        kms.describe_key(KeyId=key.key_id, GrantTokens=[made["GrantToken"]])
        kms.retire_grant(GrantToken=made["GrantToken"])
        assert kms.list_grants(KeyId=key.key_id)["Grants"] == []
        plain = kms.create_grant(KeyId=key.key_id, GranteePrincipal=ROOT, Operations=["DescribeKey"])["GrantId"]
        [listed] = kms.list_grants(KeyId=key.key_id, GrantId=plain)["Grants"]
        assert listed["Name"] == ""
        assert not {"Constraints", "RetiringPrincipal"} & listed.keys()
        kms.retire_grant(KeyId=arn, GrantId=plain)
        by_id = kms.create_grant(KeyId=key.key_id, GranteePrincipal=ROOT, Operations=["DescribeKey"])["GrantId"]
        kms.retire_grant(KeyId=key.key_id, GrantId=by_id)
        assert kms.list_grants(KeyId=key.key_id)["Grants"] == []

    await with_boto(region, use)


@pytest.mark.parametrize("meant", ["EncryptionContextEquals", "EncryptionContextSubset"])
async def test_an_empty_constraint_beside_another_is_none(meant: str) -> None:
    """Terraform sends constraints this way. Two non-empty constraints are rejected."""
    region = newest_region()
    grant = {"KeyId": region.add_key().key_id, "GranteePrincipal": ROOT, "Operations": ["Decrypt"]}
    empty: dict[str, dict[str, str]] = {"EncryptionContextEquals": {}, "EncryptionContextSubset": {}}

    def use(kms: Any) -> None:
        kms.create_grant(**grant, Constraints=empty | {meant: {"App": "shop"}})
        [listed] = kms.list_grants(KeyId=grant["KeyId"])["Grants"]
        assert listed["Constraints"] == {meant: {"App": "shop"}}
        both = {name: {"App": "shop"} for name in empty}
        assert code_of(kms.create_grant, **grant, Constraints=both)[1] == "More than one constraint supplied"

    await with_boto(region, use)


async def test_a_page_looks_up_each_principal_once(monkeypatch: pytest.MonkeyPatch) -> None:
    region, shown = newest_region(), Mock(wraps=grants.shown_principal)
    key = region.add_key()
    monkeypatch.setattr(grants, "shown_principal", shown)

    def use(kms: Any) -> None:
        for grantee in (ROOT, OTHER) * 3:
            kms.create_grant(KeyId=key.key_id, GranteePrincipal=grantee, RetiringPrincipal=ROOT, Operations=["Decrypt"])
        listed = kms.list_grants(KeyId=key.key_id)["Grants"]
        assert sorted(one["GranteePrincipal"] for one in listed) == sorted((ROOT, OTHER) * 3)

    await with_boto(region, use)
    assert shown.call_count == 2


async def test_every_grant_is_on_one_page_whatever_its_size() -> None:
    """All of a key in the order of their ids, one grantee's, and those that a principal may retire."""
    region = newest_region()
    key = region.add_key()

    def use(kms: Any) -> None:
        made = [
            kms.create_grant(
                KeyId=key.key_id,
                GranteePrincipal=OTHER if number % 2 else ROOT,
                RetiringPrincipal=ROOT,
                Operations=["Decrypt"],
                Constraints={"EncryptionContextEquals": {"number": str(number % 3)}},
            )["GrantId"]
            for number in range(7)
        ]

        def listed(operation: str, size: int, **members: str) -> list[str]:
            pages = kms.get_paginator(operation).paginate(PaginationConfig={"PageSize": size}, **members)
            return [grant["GrantId"] for page in pages for grant in page["Grants"]]

        for size in (1, 2, 7, 100):
            assert listed("list_grants", size, KeyId=key.key_id) == sorted(made)
            assert listed("list_retirable_grants", size, RetiringPrincipal=ROOT) == sorted(made)
            theirs = listed("list_grants", size, KeyId=key.key_id, GranteePrincipal=OTHER)
            assert sorted(theirs) == sorted(made[1::2])
        both = {"KeyId": key.key_id, "GrantId": made[0]}
        assert listed("list_grants", 1, **both, GranteePrincipal=ROOT) == [made[0]]
        assert listed("list_grants", 1, **both, GranteePrincipal=OTHER) == []
        marker = kms.list_grants(KeyId=key.key_id, Limit=1)["NextMarker"]
        other_list = {"RetiringPrincipal": ROOT, "Marker": marker}
        assert code_of(kms.list_retirable_grants, **other_list)[0] == "InvalidMarkerException"

    await with_boto(region, use)


async def test_refusals_have_awss_codes() -> None:
    """One for each thing that only a node checks, and some that `apply` does."""
    region = newest_region()
    key = region.add_key()
    key_id, arn = key.key_id, f"arn:aws:kms:{REGION}:{ACCOUNT}:key/{key.key_id}"
    none, service = "0" * 64, "dynamodb.amazonaws.com"

    def use(kms: Any) -> None:
        token = kms.create_grant(KeyId=key_id, GranteePrincipal=ROOT, Operations=["Decrypt"])["GrantToken"]
        grant = {"KeyId": key_id, "GranteePrincipal": ROOT, "Operations": ["Decrypt"]}
        for call, members, code, text in (
            (kms.create_grant, grant | {"Operations": ["Erase"]}, "ValidationException", "enum value set"),
            (kms.create_grant, grant | {"KeyId": "alias/a"}, "InvalidArnException", "Aliases are not supported"),
            (kms.create_grant, grant | {"DryRun": True}, "DryRunOperationException", "would have succeeded"),
            (kms.retire_grant, {}, "ValidationException", "either a GrantToken"),
            (kms.retire_grant, {"GrantToken": token, "KeyId": arn}, "ValidationException", "either a GrantToken"),
            (kms.retire_grant, {"KeyId": key_id, "GrantId": none}, "NotFoundException", f"Grant ID {none} not found"),
            (kms.retire_grant, {"KeyId": arn, "GrantId": none}, "NotFoundException", f"Grant ID {none} not found"),
            (kms.retire_grant, {"KeyId": "alias/a", "GrantId": none}, "InvalidArnException", "Aliases are not"),
            (kms.retire_grant, {"GrantToken": token[::-1]}, "InvalidGrantTokenException", ""),
            (kms.revoke_grant, {"KeyId": key_id, "GrantId": none}, "NotFoundException", f"Grant ID {none} not found"),
            (kms.revoke_grant, {"KeyId": key_id, "GrantId": "A" * 64}, "InvalidGrantIdException", ""),
            (kms.list_grants, {"KeyId": key_id, "GrantId": "a"}, "InvalidGrantIdException", ""),
            (kms.list_grants, {"KeyId": key_id, "GranteePrincipal": "bob"}, "InvalidArnException", "ARN is not valid"),
            (kms.list_grants, {"KeyId": key_id, "GranteeServicePrincipal": service}, "AccessDeniedException", ""),
            (kms.list_retirable_grants, {}, "ValidationException", "either a RetiringPrincipal"),
            (kms.list_retirable_grants, {"RetiringServicePrincipal": service}, "AccessDeniedException", ""),
            (kms.list_retirable_grants, {"RetiringPrincipal": OTHER}, "AccessDeniedException", ""),
            (kms.list_retirable_grants, {"RetiringPrincipal": "bob"}, "InvalidArnException", ""),
        ):
            refused = code_of(call, **members)
            assert refused[0] == code, (members, refused)
            assert text in refused[1], (members, refused)

    await with_boto(region, use)


async def test_the_audit_record_shows_the_grant() -> None:
    """Like CloudTrail, the record omits the grant token."""
    region = newest_region()
    key = region.add_key()
    constraint = {"EncryptionContextEquals": {"App": "shop"}}

    def use(kms: Any) -> Any:
        return kms.create_grant(KeyId=key.key_id, GranteePrincipal=ROOT, Operations=["Decrypt"], Constraints=constraint)

    made = await with_boto(region, use)
    [record] = region.spool.records
    event = msgspec.json.decode(render(record, CloudTrailWriter(REGION, "node-a", "1"), FIRST_LINK))
    assert event["requestParameters"] == {
        "keyId": key.key_id,
        "granteePrincipal": ROOT,
        "operations": ["Decrypt"],
        "constraints": {"encryptionContextEquals": {"App": "shop"}},
    }
    assert event["responseElements"] == {"grantId": made["GrantId"]}
