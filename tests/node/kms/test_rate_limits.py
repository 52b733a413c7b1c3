"""Which calls count against a rate limit (docs/internals/decisions/rate-limits.md), against real nodes."""

from contextlib import suppress

import pytest
import trio

from keycluster import errors
from tests.support.node.kms.company import company_in
from tests.support.node.kms.region_in_process import ACCOUNT

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
ONE_ATTEMPT = {"timeout": 0.009}


async def tenant(company, name):
    """Returns an account's id, its credentials, its root's client and the ARN of a key."""
    made = await company.safe.create_account(name=name)
    root = await company.client(made)
    return made.account, made, root, (await root.create_key()).key_metadata.arn


async def served(clients, key, calls, *, seconds=0.0):
    count = 0
    for number in range(calls):
        with suppress(errors.ThrottlingException):
            await clients[number % len(clients)].encrypt(key_id=key, plaintext=b"x", **ONE_ATTEMPT)
            count += 1
        await trio.sleep(seconds / calls)
    return count


async def test_only_permitted_uses_count_and_a_revocation_always_passes(tmp_path):
    async with company_in(tmp_path) as company:
        customer, _, owner, key = await tenant(company, "customer")
        platform, _, caller, own_key = await tenant(company, "platform")
        _, _, stranger, _ = await tenant(company, "stranger")
        principal = f"arn:aws:iam::{platform}:root"
        grant = await owner.create_grant(key_id=key, grantee_principal=principal, operations=["Encrypt"])
        assert (await company.safe.set_account_quota(account=customer, calls_per_second=5)).calls_per_second == 5

        for _ in range(50):
            with pytest.raises(errors.AccessDeniedException):
                await stranger.encrypt(key_id=key, plaintext=b"x")
        assert await served([caller], key, 10) == 10
        assert await served([caller], key, 30) < 10
        with pytest.raises(errors.ThrottlingException, match=f"account {customer} is limited to 5 calls a second"):
            await owner.encrypt(key_id=key, plaintext=b"x", **ONE_ATTEMPT)
        with pytest.raises(errors.AccessDeniedException):
            await stranger.encrypt(key_id=key, plaintext=b"x")
        assert await served([caller], own_key, 50) == 50

        await owner.describe_key(key_id=key)
        await owner.revoke_grant(key_id=key, grant_id=grant.grant_id)
        await owner.disable_key(key_id=key)
        with pytest.raises(errors.DisabledException):
            await owner.encrypt(key_id=key, plaintext=b"x")


async def test_a_re_encryption_between_an_accounts_keys_counts_once(tmp_path):
    async with company_in(tmp_path) as company:
        account, _, root, key = await tenant(company, "customer")
        other = (await root.create_key()).key_metadata.arn
        blob = (await root.encrypt(key_id=key, plaintext=b"x")).ciphertext_blob
        for _ in range(9):
            await root.re_encrypt(ciphertext_blob=blob, destination_key_id=other)
        await trio.sleep(2)
        busiest = (await company.safe.node_status()).busiest
        assert [(one.name, one.account_name, one.calls) for one in busiest.owners] == [(account, "customer", 10)]
        backups = await company.client(await company.safe.create_scoped_access_key(account=ACCOUNT, scope="backup"))
        assert (await backups.node_status()).busiest is None
        assert [(one.name, one.calls) for one in busiest.callers] == [(f"arn:aws:iam::{account}:root", 10)]


async def test_a_re_encryption_that_its_destination_stops_costs_the_source_nothing(tmp_path):
    async with company_in(tmp_path) as company:
        (first, _, root, source), (second, _, other, target) = [await tenant(company, name) for name in ("a", "b")]
        forbidden = (await other.create_key()).key_metadata.arn
        await other.create_grant(
            key_id=target, grantee_principal=f"arn:aws:iam::{first}:root", operations=["ReEncryptTo"]
        )
        blob = (await root.encrypt(key_id=source, plaintext=b"x")).ciphertext_blob
        await company.safe.set_account_quota(account=first, calls_per_second=10)
        await company.safe.set_account_quota(account=second, calls_per_second=1)
        for _ in range(30):
            with pytest.raises(errors.AccessDeniedException):
                await root.re_encrypt(ciphertext_blob=blob, destination_key_id=forbidden)
        throttled = []
        for _ in range(60):
            try:
                await root.re_encrypt(ciphertext_blob=blob, destination_key_id=target, **ONE_ATTEMPT)
            except errors.ThrottlingException as error:
                throttled.append(error.message)
        assert len(throttled) > 50
        assert all(second in message for message in throttled)
        assert await served([root], source, 10) == 10


async def test_the_default_holds_for_later_accounts_until_one_has_its_own_limit(tmp_path):
    async with company_in(tmp_path) as company:
        await company.safe.set_default_rate_limit(calls_per_second=5)
        account, _, root, key = await tenant(company, "customer")
        described = await company.safe.describe_account(account=account)
        assert (described.calls_per_second, described.has_default_rate_limit) == (5, True)
        assert await served([root], key, 50) < 20
        await company.safe.set_account_quota(account=account, calls_per_second=1_000)
        await company.safe.set_account_quota(account=account, keys_max=7)
        assert await served([root], key, 50) == 50
        await company.safe.set_account_quota(account=account, calls_per_second=0)
        assert await served([root], key, 50) < 20
        await company.safe.set_default_rate_limit(calls_per_second=0)
        assert await served([root], key, 50) == 50
        with pytest.raises(errors.AccessDeniedException):
            await root.set_default_rate_limit(calls_per_second=1)


async def test_three_nodes_share_one_limit_and_each_names_the_account(tmp_path):
    async with company_in(tmp_path, nodes=3) as company:
        account, made, _, key = await tenant(company, "customer")
        clients = [await company.client(made, f"n{number}") for number in range(3)]
        for client in clients:  # Connects.
            await client.describe_key(key_id=key)
        await company.safe.set_account_quota(account=account, calls_per_second=10)
        await served(clients, key, 300, seconds=5)
        for callers in (clients, clients[2:]):
            began = trio.current_time()
            count = await served(callers, key, 900, seconds=15)
            assert count / (trio.current_time() - began) == pytest.approx(10, rel=0.2)
        (busiest,) = (await company.safe.node_status()).busiest.owners
        assert (busiest.name, busiest.limit) == (account, 10)
        assert busiest.calls_per_second > 30
        assert busiest.throttled > 1_000
