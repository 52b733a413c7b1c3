"""Opening, suspending and closing accounts can't give an account away, or harm another one."""

import json
from contextlib import asynccontextmanager

import pytest
import trio

from keycluster import errors
from keycluster.cli.common.policy_documents import trusting_tokens
from keycluster.client.dry_run import DryRun
from keycluster.cluster.schema.limits import DAY
from keycluster.node.kms.audit import recorder
from keycluster.node.kms.serving.handlers.accounts import lifecycle
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process
from tests.support.token_issuer import SUBJECT, URL, TokenIssuer, key_set
from tests.support.virtual_time import current_environment

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ISSUER = TokenIssuer("ES256")
ASSUME = "sts:AssumeRole"
CHOSEN = "555500001111"


def trusting(principal, action=ASSUME, effect="Allow", *more, **condition):
    statement = {"Effect": effect, "Principal": {"AWS": principal}, "Action": action, "Condition": condition}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement, *more]})


def trusting_subjects(operator, value):
    policy = json.loads(trusting_tokens("aws", "", URL, SUBJECT))
    policy["Statement"][0]["Condition"] = {operator: {f"{URL.removeprefix('https://')}:sub": value}}
    return json.dumps(policy)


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
            (trusting("*", Bool={"aws:SecureTransport": "true"}), "'Principal': it makes every account"),
            (trusting("*", ArnLike={"aws:PrincipalArn": "arn:aws:iam::*:role/a"}), "'Principal': it makes every"),
            (trusting("*", StringNotEquals={"aws:PrincipalAccount": ACCOUNT}), "'Principal': it makes every"),
            (trusting("*", StringEqualsIfExists={"aws:PrincipalOrgID": "o-0123456789"}), "'Principal': it makes every"),
            (trusting_subjects("StringNotEquals", "bob"), "'Condition': it makes every holder"),
            (trusting_subjects("Null", "false"), "'Condition': it makes every holder"),
            (trusting_subjects("StringEquals", []), "Nobody could assume"),
            (trusting(ACCOUNT, Bool={"aws:MultiFactorAuthPresent": "true"}), "no request meets it"),
            (trusting(ACCOUNT, ASSUME, "Allow", {"Effect": "Deny", "Principal": "*", "Action": ASSUME}), "Nobody"),
            (trusting(CHOSEN), "Nobody could assume"),
            (trusting(ACCOUNT, "sts:TagSession"), "Nobody could assume"),
            (trusting(ACCOUNT, effect="Deny"), "Nobody could assume"),
            (trusting(ACCOUNT, effect="allow"), "Effect"),
        ):
            with pytest.raises(errors.MalformedPolicyDocumentException, match=fault):
                await operator.create_account(name="acme", account=CHOSEN, trust_policy=policy)
        assert (await operator.create_account(name="acme", account=CHOSEN, trust_policy=trusting(ACCOUNT))).is_new
        await operator.create_account(
            name="b", trust_policy=trusting("*", StringEquals={"aws:PrincipalAccount": ACCOUNT})
        )


async def test_the_scope_suspends_only_its_own_accounts_and_adopts_no_suspended_one(tmp_path):
    async with onboarding(tmp_path) as (_, operator, client, creator):
        platform, customer = await operator.create_account(name="platform"), await client.create_account(name="acme")
        for account in (platform.account, ACCOUNT):
            with pytest.raises(errors.AccessDeniedException, match="only accounts that"):
                await client.suspend_account(account=account)
        await client.suspend_account(account=customer.account)
        with pytest.raises(errors.ConflictException, match=f"is suspended. {creator} created it"):
            await operator.create_account(name="acme")


async def test_a_services_account_is_not_closed(tmp_path):
    async with onboarding(tmp_path) as (_, operator, _, _):
        await operator.register_service(name="objects", account=CHOSEN)
        with pytest.raises(errors.ConflictException, match="belongs to the service objects"):
            await operator.close_account(account=CHOSEN)
        with DryRun(), pytest.raises(errors.ConflictException, match="belongs to the service objects"):
            await operator.close_account(account=CHOSEN)


async def test_a_services_account_that_an_earlier_release_has_closed_is_not_erased(tmp_path, monkeypatch):
    async with onboarding(tmp_path) as (_, operator, _, _):
        await operator.register_service(name="objects", account=CHOSEN)
        monkeypatch.setattr(lifecycle, "service_of", lambda *_: None)
        await close_and_wait(operator)
        described = await operator.describe_account(account=CHOSEN)
        assert (described.state, "service objects" in described.erasure.waiting) == ("Closing", True)


async def test_an_auditors_read_adds_nothing_to_an_erased_accounts_trail(tmp_path, monkeypatch):
    async with onboarding(tmp_path) as (_, operator, _, _):
        copied, copy = [], recorder.tenants_copy
        monkeypatch.setattr(recorder, "tenants_copy", lambda *given: copied.append(given[0].operation) or copy(*given))
        await operator.create_account(name="acme", account=CHOSEN)
        await operator.for_account(CHOSEN).list_keys()
        await close_and_wait(operator)
        await operator.for_account(CHOSEN).list_aliases()
        assert ("ListKeys" in copied, "ListAliases" in copied) == (True, False)


async def close_and_wait(operator):
    await operator.close_account(account=CHOSEN, pending_window_in_days=7)
    current_environment().clock.jump_wall(8 * DAY)
    await trio.sleep(12)
    await operator.confirm_time()
    await trio.sleep(90)
