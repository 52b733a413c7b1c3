"""The rules of dry runs (docs/internals/decisions/dry-runs.md), against real nodes."""

from functools import partial

import msgspec
import pytest

from keycluster import errors
from keycluster.client.dry_run import DryRun, NotSimulated
from keycluster.cluster.schema.records import Table
from tests.support.node.kms.company import company_in
from tests.support.node.kms.region_in_process import ACCOUNT
from tests.support.policy_region import allow, deny, policy

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def tenant(company, name="shop"):
    made = await company.safe.create_account(name=name)
    root = await company.client(made)
    return made.account, root, (await root.create_key()).key_metadata.arn


async def state_of(client, key):
    return (await client.describe_key(key_id=key)).key_metadata.key_state


async def test_later_requests_see_the_writes_and_nobody_else_does(tmp_path):
    async with company_in(tmp_path) as company:
        _, root, key = await tenant(company)
        await root.create_alias(alias_name="alias/b", target_key_id=key)
        with DryRun() as run:
            await root.create_alias(alias_name="alias/a", target_key_id=key)
            await root.delete_alias(alias_name="alias/b")
            await root.schedule_key_deletion(key_id=key)
            assert await state_of(root, key) == "PendingDeletion"
            assert [one.alias_name for one in (await root.list_aliases()).aliases] == ["alias/a"]
            with pytest.raises(errors.KMSInvalidStateException):
                await root.enable_key(key_id=key)
        assert run.is_change
        assert await state_of(root, key) == "Enabled"
        assert [one.alias_name for one in (await root.list_aliases()).aliases] == ["alias/b"]
        with DryRun() as run:
            await root.enable_key(key_id=key)
        assert not run.is_change


async def test_each_request_needs_its_own_permission(tmp_path):
    async with company_in(tmp_path) as company:
        (account, root, key), (_, stranger, _) = await tenant(company), await tenant(company, "other")
        await root.iam.create_user(user_name="app")
        await root.iam.put_user_policy(user_name="app", policy_name="p", policy_document=policy(allow("kms:Disable*")))
        user = await company.client((await root.iam.create_access_key(user_name="app")).access_key)
        daily = await company.client(await company.safe.create_scoped_access_key(account=ACCOUNT, scope="daily"))
        auditor = await company.client(await company.safe.create_scoped_access_key(account=ACCOUNT, scope="audit"))
        with DryRun():
            await user.disable_key(key_id=key)
            for denied in (partial(user.enable_key, key_id=key), partial(user.describe_key, key_id=key)):
                with pytest.raises(errors.AccessDeniedException):
                    await denied()
        for denied in (
            partial(stranger.disable_key, key_id=key),
            partial(root.suspend_account, account=account),
            partial(daily.close_account, account=account),
            partial(daily.create_key),
            partial(auditor.for_account(account).simulate_requests, operations=["ListKeys"], requests=[b"\x80"]),
        ):
            with DryRun(), pytest.raises(errors.AccessDeniedException):
                await denied()
        with DryRun():
            await daily.suspend_account(account=account)
        assert await state_of(root, key) == "Enabled"


@pytest.mark.parametrize(
    "operation",
    [
        "Decrypt",
        "sts:AssumeRole",
        "StartOperatorSession",
        "CreateBackup",
        "LookupEvents",
        "SimulateRequests",
        "Unknown",
    ],
)
async def test_nothing_whose_result_is_useful_by_itself_has_a_dry_run(tmp_path, operation):
    async with company_in(tmp_path) as company:
        with pytest.raises(errors.UnsupportedOperationException):
            await company.safe.simulate_requests(operations=[operation], requests=[b"\x80"])


async def test_bad_requests_get_their_errors(tmp_path):
    async with company_in(tmp_path) as company:
        with pytest.raises(errors.ValidationException):
            await company.safe.simulate_requests(operations=["ListKeys"] * 2, requests=[b"\x80"])
        found = await company.safe.simulate_requests(operations=["DisableKey"], requests=[b"\xc1"])
        assert found.error_code == "SerializationException"
        with DryRun() as run, pytest.raises(NotSimulated):
            await company.safe.disable_key(key_id=(await company.safe.create_key()).key_metadata.key_id)
        assert run.gap


async def test_it_opens_no_approval_request_and_finds_the_refusal_behind_the_approval(tmp_path):
    async with company_in(tmp_path) as company:
        account, _, _ = await tenant(company)
        await company.set_quorum()
        with DryRun() as run:
            await company.safe.close_account(account=account)
        assert run.needs_approval
        with DryRun(), pytest.raises(errors.KmsError) as raised:
            await company.safe.create_account(name="other", account=account)
        assert not isinstance(raised.value, errors.ApprovalRequiredException)
        assert not company.region.node("n0").member.stores.state.view.count(Table.APPROVAL_REQUESTS)


async def test_no_approval_in_the_draft_allows_a_read(tmp_path):
    async with company_in(tmp_path) as company:
        key = (await company.safe.create_key()).key_metadata.arn
        await company.safe.set_guardrail(policy=policy(deny("kms:DescribeKey")))
        await company.set_quorum()
        with DryRun():
            await company.safe.create_alias(alias_name="alias/x", target_key_id=key)
            await company.safe.set_guardrail(policy="")
            for name in (key, "alias/x"):
                with pytest.raises(NotSimulated):
                    await company.safe.describe_key(key_id=name)


async def test_the_secret_of_a_dry_run_is_worthless(tmp_path):
    async with company_in(tmp_path) as company:
        _, root, _ = await tenant(company)
        await root.iam.create_user(user_name="app")
        request = msgspec.msgpack.encode({"UserName": "app"})
        assert (await root.simulate_requests(operations=["iam:CreateAccessKey"], requests=[request])).is_change
        with DryRun():
            made = (await root.iam.create_access_key(user_name="app")).access_key
        with pytest.raises(errors.UnrecognizedClientException):
            await company.client(made)
