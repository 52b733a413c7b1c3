"""Accounts' life cycle and the guardrail through the native API of complete nodes."""

import json
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from keycluster import errors
from keycluster.cluster.schema.limits import DAY
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process
from tests.support.virtual_time import current_environment

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
NODES = ("n0", "n1", "n2")
OLD = "555500001111"


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Resource": "*", **one} for one in statements]})


@asynccontextmanager
async def customer_and_platform(folder):
    """The operator's account is the platform, which uses the customer's key through a grant."""
    async with region_in_process(folder) as region, AsyncExitStack() as stack:
        await region.found("n0")
        for name in NODES[1:]:
            await region.join(name, az=name)
        await region.all_serve()
        operator = await stack.enter_async_context(client_of(region, "n0"))
        created = await operator.create_account(name="acme")
        secret = AccessKeySecret(created.access_key_id, created.secret_access_key)
        customer = await stack.enter_async_context(client_of(region, "n0", secret))
        arn = (await customer.create_key()).key_metadata.arn
        root = f"arn:aws:iam::{ACCOUNT}:root"
        await customer.create_grant(key_id=arn, grantee_principal=root, operations=["Encrypt", "Decrypt"])
        blob = (await customer.encrypt(key_id=arn, plaintext=b"x")).ciphertext_blob

        async def refusals(client):
            """Returns the messages of the denials of an Encrypt and a Decrypt at each node."""
            found = []
            for node in map(client.at, NODES):
                for call in (node.encrypt(key_id=arn, plaintext=b"x"), node.decrypt(ciphertext_blob=blob)):
                    try:
                        await call
                    except (errors.AccessDeniedException, errors.InvalidCiphertextException) as error:
                        found.append(error.message)
            return found

        await trio.sleep(60)  # The clients discover the other nodes.
        assert await refusals(customer) == await refusals(operator) == []
        yield SimpleNamespace(operator=operator, customer=customer, id=created.account, arn=arn, refusals=refusals)


async def test_a_suspension_is_in_force_at_every_node_and_is_named_to_its_account_and_a_grantee(tmp_path):
    async with customer_and_platform(tmp_path) as the:
        await the.operator.suspend_account(account=the.id)
        own, others = await the.refusals(the.customer), await the.refusals(the.operator)
        assert ["suspended" in text for text in (*own, *others)] == [True] * 12
        assert (await the.operator.describe_account(account="acme")).state == "Suspended"
        await the.operator.resume_accounts(accounts=[the.id])
        assert await the.refusals(the.customer) == await the.refusals(the.operator) == []


async def test_suspending_an_operators_account_leaves_it_only_its_operations(tmp_path):
    async with customer_and_platform(tmp_path) as the:
        await the.operator.suspend_account(account=ACCOUNT)
        states = {one.name: one.state for one in (await the.operator.list_accounts()).accounts}
        assert states == {None: "Suspended", "acme": "Active"}
        assert len(await the.refusals(the.operator)) == 6
        await the.operator.resume_accounts(accounts=[ACCOUNT])
        assert await the.refusals(the.operator) == []


async def test_the_guardrail_binds_a_root_and_a_grantee_at_every_node(tmp_path):
    async with customer_and_platform(tmp_path) as the:
        with pytest.raises(errors.MalformedPolicyDocumentException, match="kms:Decrpyt"):
            await the.operator.set_guardrail(policy=policy({"Effect": "Deny", "Action": ["kms:Sign", "kms:Decrpyt"]}))
        await the.operator.set_guardrail(policy=policy({"Effect": "Deny", "Action": "*"}))
        own, others = await the.refusals(the.customer), await the.refusals(the.operator)
        assert (len(own), len(others)) == (6, 6)
        assert all("guardrail" in text for text in own)
        assert not any("guardrail" in text for text in others)
        with pytest.raises(errors.AccessDeniedException, match="guardrail"):
            await the.customer.list_keys()
        await the.operator.set_guardrail(policy="")
        assert await the.refusals(the.customer) == await the.refusals(the.operator) == []


async def test_dependents_are_counted_across_pages(tmp_path, monkeypatch):
    monkeypatch.setattr("keycluster.node.kms.serving.handlers.accounts.dependents.PAGE_SLICES", 1)
    async with customer_and_platform(tmp_path) as the:
        allowing = {"Effect": "Allow", "Action": "kms:*", "Principal": {"AWS": [the.id, "999900001111"]}}
        for _ in range(20):
            await the.customer.create_key(policy=policy(allowing))
        trust = {"Statement": {"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"AWS": ACCOUNT}}}
        await the.customer.iam.create_role(role_name="support", assume_role_policy_document=json.dumps(trust))
        counts, marker = {}, None
        while True:
            page = await the.operator.list_account_dependents(account=the.id, marker=marker)
            for one in page.dependents:
                counts[one.name, one.via] = counts.get((one.name, one.via), 0) + one.count
            if (marker := page.next_marker) is None:
                break
        assert counts == {("999900001111", "key-policy"): 20, (ACCOUNT, "grant"): 1, (ACCOUNT, "role"): 1}


@pytest.mark.parametrize("fast_days", [0, 100])
async def test_only_an_accounts_first_access_key_says_that_it_is_new(tmp_path, fast_days):
    """Cluster time stands still when fast clocks are corrected, and is then set back."""
    clock = current_environment().clock
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        async with client_of(region, "n0") as operator:
            clock.jump_wall(fast_days * DAY)
            await trio.sleep(12)
            assert (await operator.create_access_key(account=OLD)).is_new_account is True
            named = (await operator.create_account(name="acme")).account
            clock.jump_wall(-fast_days * DAY)
            for seconds in (0, 120):
                await trio.sleep(seconds)
                for account in (OLD, named, ACCOUNT):
                    assert (await operator.create_access_key(account=account)).is_new_account is False
