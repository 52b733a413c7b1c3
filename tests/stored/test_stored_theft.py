"""A release's logins, revocations and rate limit stay in force, its theft can be finished, and its export verifies."""

import msgspec
import pytest
import trio

from keycluster import KeyClient, errors
from tests.support.stored import theft
from tests.support.stored.features import MESSAGE, TIMEOUT_S, client_of
from tests.support.stored.stored_region import KEYCLUSTER, recordings, runnable, unpack

RECORDED = recordings("theft")


@pytest.mark.parametrize("name", RECORDED)
async def test_access_stays_as_it_was_and_the_recovery_continues(name, tmp_path):
    with runnable(RECORDED[name], tmp_path) as region:
        stored = msgspec.json.decode((tmp_path / theft.CONTENTS).read_bytes(), type=theft.Contents)
        region.set_clock(region.packed_at)  # Before the tokens and the sessions expire.
        region.start()
        await region.serve()
        async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as operator:
            assert await theft.open_items(operator) == stored.open_items
            await check_people(region, operator, stored)
            await check_machines(region, operator, stored)
            await check_disabled_material(operator, stored)
            await check_tenant(region, operator, stored)
            await check_rotation(region, operator, stored)


async def check_people(region, operator, stored):
    async with client_of(region.endpoints(), *stored.sessions[theft.PERSON]) as person:
        people = (await person.list_people()).people
    assert {one.subject: bool(one.revoked) for one in people} == {theft.PERSON: False, theft.REVOKED_PERSON: True}
    await check_refused(region, stored.sessions[theft.REVOKED_PERSON])

    session = await operator.start_operator_session(web_identity_token=stored.tokens[theft.PERSON])
    assert (session.binding, session.scope) == (theft.BINDING, "daily")
    for refused in (theft.REVOKED_PERSON, theft.OUTSIDER):
        with pytest.raises(errors.AccessDeniedException):
            await operator.start_operator_session(web_identity_token=stored.tokens[refused])


async def check_refused(region, access_key):
    with pytest.raises(errors.UnrecognizedClientException):
        async with client_of(region.endpoints(), *access_key) as client:
            await client.sts.get_caller_identity()


async def check_machines(region, operator, stored):
    await theft.log_in(operator, stored.login, stored.machine, region.packed_at)
    with pytest.raises(errors.AccessDeniedException):
        await theft.log_in(operator, stored.login, stored.revoked_machine, region.packed_at)
    await operator.rolesanywhere.disable_crl(crl_id=stored.crl_id)
    await theft.log_in(operator, stored.login, stored.revoked_machine, region.packed_at)


async def check_disabled_material(operator, stored):
    old, current = stored.ciphertexts
    assert (await operator.decrypt(ciphertext_blob=current)).plaintext == MESSAGE
    with pytest.raises(errors.KmsError, match="disabled"):
        await operator.decrypt(ciphertext_blob=old)
    await operator.enable_key_material(key_id=stored.key_id, key_material_id=stored.disabled_material)
    assert (await operator.decrypt(ciphertext_blob=old)).plaintext == MESSAGE


async def check_tenant(region, operator, stored):
    """It is locked out until it has a new access key, and then has its rate limit."""
    await check_refused(region, stored.locked_out)
    account = await operator.describe_account(account=theft.TENANT)
    assert account.calls_per_second == theft.CALLS_PER_SECOND
    root = await operator.create_access_key(account=account.account)
    access_key = root.access_key_id, root.secret_access_key

    async def encrypt(tenant):
        try:
            await tenant.encrypt(key_id="alias/data", plaintext=MESSAGE, timeout=1)  # Until then the client retries.
        except errors.ThrottlingException:
            burst.cancel_scope.cancel()
        except errors.KeyClientError:  # A slow machine may miss that deadline.
            pass

    async with client_of(region.endpoints(), *access_key) as tenant:
        await tenant.encrypt(key_id="alias/data", plaintext=MESSAGE)
        for _ in range(20):
            async with trio.open_nursery() as burst:
                for _ in range(50):
                    burst.start_soon(encrypt, tenant)
            if burst.cancel_scope.cancel_called:
                return
    pytest.fail("no call was throttled")


async def check_rotation(region, operator, stored):
    item = f"rotation {stored.key_id}"
    assert item in stored.open_items
    review = (await operator.describe_theft()).theft.review
    await trio.to_thread.run_sync(region.operate, "theft", "rotate", "--reviewed", review)
    assert item not in await theft.open_items(operator)


@pytest.mark.parametrize("name", RECORDED)
def test_an_export_verifies(name, tmp_path):
    region = unpack(RECORDED[name], tmp_path)
    assert any((tmp_path / theft.EXPORT).rglob("*.json.gz"))
    region.run(*KEYCLUSTER, "account", "verify-export", theft.EXPORT, "--public-key", theft.PUBLIC_KEY)
