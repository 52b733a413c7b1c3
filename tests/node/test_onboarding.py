"""Opening, suspending and closing accounts can't give an account away, or harm another one."""

import json
from contextlib import asynccontextmanager

import pytest

from keycluster import errors
from keycluster.cli.common.policy_documents import trusting_tokens
from keycluster.node.identity.access_keys import AccessKeySecret
from tests.support.node.region_in_process import ACCOUNT, client_of, region_in_process
from tests.support.token_issuer import SUBJECT, URL, TokenIssuer, key_set

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ISSUER = TokenIssuer("ES256")
CHOSEN = "555500001111"


def trusting(principal, action="sts:AssumeRole", effect="Allow"):
    statement = {"Effect": effect, "Principal": {"AWS": principal}, "Action": action}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


@asynccontextmanager
async def onboarding(folder):
    """Yields the region, an operator's client, one with the scope `accounts`, and the id of its access key."""
    async with region_in_process(folder) as region:
        await region.found("n0")
        async with client_of(region, "n0") as operator:
            await operator.register_issuer(url=URL, keys=key_set(ISSUER))
            key = await operator.create_scoped_access_key(account=ACCOUNT, scope="accounts", accounts_max=9)
            async with client_of(region, "n0", AccessKeySecret(key.access_key_id, key.secret_access_key)) as client:
                yield region, operator, client, key.access_key_id


async def test_an_administrator_signs_on_to_an_account_with_a_random_id(tmp_path):
    async with onboarding(tmp_path) as (region, operator, client, creator):
        policy = trusting_tokens("aws", "", URL, SUBJECT)
        first, again = [await client.create_account(name="acme", trust_policy=policy) for _ in range(2)]
        assert (again.is_new, again.role_arn, again.creator) == (False, first.role_arn, creator)
        token = ISSUER.token(ISSUER.claims(region.node("n0").member.consensus.cluster_time()))
        session = await operator.sts.assume_role_with_web_identity(
            role_arn=first.role_arn, role_session_name="ann", web_identity_token=token
        )
        assert first.account in session.assumed_role_user.arn


async def test_a_trust_policy_for_everybody_or_nobody_uses_up_no_name(tmp_path):
    async with onboarding(tmp_path) as (_, operator, _, _):
        for policy, fault in (
            (trusting("*"), "'Principal': it makes every account"),
            (trusting_tokens("aws", "", URL, "*"), "'Condition': it makes every holder"),
            (trusting_tokens("aws", ACCOUNT, URL, SUBJECT), "another account's provider"),
            (trusting_tokens("aws", "", f"{URL}x", SUBJECT), "isn't a registered issuer"),
            (trusting(CHOSEN), "Nobody could assume"),
            (trusting(ACCOUNT, "sts:TagSession"), "Nobody could assume"),
            (trusting(ACCOUNT, effect="Deny"), "Nobody could assume"),
            (trusting(ACCOUNT, effect="allow"), "Effect"),
        ):
            with pytest.raises(errors.MalformedPolicyDocumentException, match=fault):
                await operator.create_account(name="acme", account=CHOSEN, trust_policy=policy)
        assert (await operator.create_account(name="acme", account=CHOSEN, trust_policy=trusting(ACCOUNT))).is_new


async def test_the_scope_suspends_only_its_own_accounts_and_adopts_no_suspended_one(tmp_path):
    async with onboarding(tmp_path) as (_, operator, client, creator):
        platform, customer = await operator.create_account(name="platform"), await client.create_account(name="acme")
        for account in (platform.account, ACCOUNT):
            with pytest.raises(errors.AccessDeniedException, match="only accounts that"):
                await client.suspend_account(account=account)
        await client.suspend_account(account=customer.account)
        with pytest.raises(errors.ConflictException, match=f"is suspended. Access key {creator} created it"):
            await operator.create_account(name="acme")


async def test_a_services_account_is_not_closed(tmp_path):
    async with onboarding(tmp_path) as (_, operator, _, _):
        await operator.register_service(name="objects", account=CHOSEN)
        with pytest.raises(errors.ConflictException, match="belongs to the service objects"):
            await operator.close_account(account=CHOSEN)
