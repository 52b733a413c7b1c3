"""Where accounts' rules meet older operations: retiring a grant, and quotas."""

import json
from contextlib import asynccontextmanager

import pytest

from keycluster import errors
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
CUSTOMER = "555500001111"


def denying(**statement):
    statement = {"Effect": "Deny", "Action": "*", "Resource": "*"} | statement
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


@asynccontextmanager
async def operator_and_customer(folder):
    async with region_in_process(folder) as region:
        await region.found("n0")
        async with client_of(region, "n0") as operator:
            made = await operator.create_account(name="acme", account=CUSTOMER)
            async with client_of(region, "n0", AccessKeySecret(made.access_key_id, made.secret_access_key)) as customer:
                yield operator, customer


@pytest.mark.parametrize(
    "guardrail",
    [
        pytest.param(None, id="suspension"),
        pytest.param(denying(Condition={"StringEquals": {"aws:ResourceAccount": CUSTOMER}}), id="account"),
        pytest.param(denying(Resource=f"arn:aws:kms:*:{CUSTOMER}:key/*"), id="arn"),
    ],
)
async def test_another_account_retires_no_grant_past_a_suspension_or_a_hidden_guardrail(tmp_path, guardrail):
    async with operator_and_customer(tmp_path) as (operator, customer):
        key, root = (await customer.create_key()).key_metadata.arn, f"arn:aws:iam::{ACCOUNT}:root"
        grant = await customer.create_grant(
            key_id=key, grantee_principal=root, retiring_principal=root, operations=["Decrypt"]
        )
        await (operator.set_guardrail(policy=guardrail) if guardrail else operator.suspend_account(account=CUSTOMER))
        messages = []
        for grant_id in (grant.grant_id, "0" * 64):
            with pytest.raises(errors.AccessDeniedException) as denied:
                await operator.retire_grant(key_id=key, grant_id=grant_id)
            messages.append(denied.value.message)
        of_grant, of_missing = messages
        assert "suspended" not in of_missing
        assert of_grant == of_missing if guardrail else of_grant.endswith("the key's account is suspended")
        await (operator.set_guardrail(policy="") if guardrail else operator.resume_accounts(accounts=[CUSTOMER]))
        await operator.retire_grant(key_id=key, grant_id=grant.grant_id)
        assert not (await customer.list_grants(key_id=key)).grants


async def test_a_guardrail_for_the_retiring_accounts_own_keys_leaves_it_others_grants_to_retire(tmp_path):
    async with operator_and_customer(tmp_path) as (operator, customer):
        key, root = (await customer.create_key()).key_metadata.arn, f"arn:aws:iam::{ACCOUNT}:root"
        grant = await customer.create_grant(
            key_id=key, grantee_principal=root, retiring_principal=root, operations=["Decrypt"]
        )
        await operator.set_guardrail(policy=denying(Condition={"StringEquals": {"aws:ResourceAccount": ACCOUNT}}))
        await operator.retire_grant(key_id=key, grant_id=grant.grant_id)
        assert not (await customer.list_grants(key_id=key)).grants


async def test_a_quota_opens_no_account_and_applies_once_it_is_opened(tmp_path):
    unused = "555500002222"
    async with operator_and_customer(tmp_path) as (operator, _):
        await operator.set_account_quota(account=unused, keys_max=5)
        assert {one.account for one in (await operator.list_accounts()).accounts} == {ACCOUNT, CUSTOMER}
        with pytest.raises(errors.NotFoundException):
            await operator.name_account(account=unused, name="later")
        assert (await operator.create_account(name="later", account=unused)).is_new
        assert (await operator.describe_account(account="later")).keys_max == 5
