"""Complete nodes whose audit store is away until their spools are full (safety rule 1)."""

from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from keycluster import errors
from keycluster.node.kms.audit import spool_limit
from keycluster.node.kms.audit.spool_capacity import ACCOUNT_TEXT, FULL_TEXT
from keycluster.node.kms.monitoring.snapshot import NO_RECORDS
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process, why_not_ready
from tests.support.policy_region import allow, policy

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

LIMIT = 1_000_000
CONTEXT = {"pad": "x" * 4_000}


@asynccontextmanager
async def outage(folder, *nodes, deliver_seconds=5):
    """The customer's key has a grant for the operator's account."""
    store = folder / "store"
    store.write_text("a file, so no directory can be made here")
    async with region_in_process(folder) as region, AsyncExitStack() as stack:
        region.adjust = lambda config: replace(
            config, audit=replace(config.audit, objects=store, spool_bytes=LIMIT, deliver_seconds=deliver_seconds)
        )
        await region.found("n0")
        for name in nodes:
            await region.join(name, az=name)
        await region.all_serve()

        async def connect(key):
            secret = AccessKeySecret(key.access_key_id, key.secret_access_key)
            return await stack.enter_async_context(client_of(region, "n0", secret))

        operator = await stack.enter_async_context(client_of(region, "n0"))
        root = await operator.create_account(name="acme")
        customer = await connect(root)
        arn = (await customer.create_key()).key_metadata.arn
        grant = await customer.create_grant(
            key_id=arn, grantee_principal=f"arn:aws:iam::{ACCOUNT}:root", operations=["Encrypt"]
        )
        await trio.sleep(60)  # The clients discover the other nodes.
        yield SimpleNamespace(**locals())


async def fill(client, key, *, pause=0.05):
    """Encrypts until a call is refused, and returns the reason."""
    for _ in range(2 * LIMIT // 4_000):
        try:
            await client.encrypt(key_id=key, plaintext=b"x", encryption_context=CONTEXT, timeout=2)
        except (errors.KeyclusterError, errors.KeyClientError) as error:
            return str(error)
        await trio.sleep(pause)
    return ""


async def test_an_account_with_a_full_share_logs_in_and_revokes(tmp_path):
    async with outage(tmp_path) as the:
        customer, root = the.customer, f"arn:aws:iam::{the.root.account}:root"
        await customer.iam.create_user(user_name="ann")
        await customer.iam.put_user_policy(user_name="ann", policy_name="p", policy_document=policy(allow("sts:*")))
        user = (await customer.iam.create_access_key(user_name="ann")).access_key
        role = await customer.iam.create_role(role_name="r", assume_role_policy_document=trust_policy({"AWS": root}))
        await customer.iam.put_role_policy(role_name="r", policy_name="p", policy_document=policy(allow("kms:*")))
        assert ACCOUNT_TEXT in await fill(customer, the.arn)
        await the.operator.encrypt(key_id=the.arn, plaintext=b"x")
        status = await the.operator.node_status()
        assert status.audit_seconds_left == 0
        assert any(the.root.account in warning for warning in status.warnings)

        ann = await the.connect(user)
        session = await the.connect(
            (await ann.sts.assume_role(role_arn=role.role.arn, role_session_name="ann")).credentials
        )
        [grant] = (await session.list_grants(key_id=the.arn)).grants
        await session.revoke_grant(key_id=the.arn, grant_id=grant.grant_id)
        with pytest.raises(errors.AccessDeniedException):
            await the.operator.encrypt(key_id=the.arn, plaintext=b"x")

        the.store.unlink()
        await trio.sleep(70)
        await customer.encrypt(key_id=the.arn, plaintext=b"x")
        assert (await the.operator.node_status()).audit_seconds_left is None


async def test_a_restart_gives_an_account_no_second_share(tmp_path):
    async with outage(tmp_path) as the:
        await fill(the.customer, the.arn)
        await trio.sleep(5)
        for _ in range(2):
            await the.region.kill("n0")
            await the.region.start("n0")
            await trio.sleep(0.5)
        await trio.sleep(10)
        assert ACCOUNT_TEXT in await fill(the.customer, the.arn)
        await the.operator.encrypt(key_id=the.arn, plaintext=b"x")


async def test_a_small_limit_refuses_nothing_while_the_store_works(tmp_path):
    async with outage(tmp_path, deliver_seconds=300) as the:
        the.store.unlink()
        assert await fill(the.customer, the.arn, pause=0.2) == ""


async def test_the_forecast_comes_true(tmp_path, monkeypatch):
    monkeypatch.setattr(spool_limit, "FORECAST_FROM_S", 60)
    async with outage(tmp_path) as the, trio.open_nursery() as nursery:

        async def call():
            await fill(the.customer, the.arn, pause=1)
            refused.set()

        refused = trio.Event()
        nursery.start_soon(call)
        await trio.sleep(70)
        left, asked = (await the.operator.node_status()).audit_seconds_left, trio.current_time()
        await refused.wait()
        assert trio.current_time() - asked == pytest.approx(left, rel=0.1)


async def test_a_full_node_leaves_the_load_balancer_only_while_another_has_space(tmp_path):
    async with outage(tmp_path, "n1", "n2") as the:
        reasons = []
        for name in ("n0", "n1", "n2"):
            await fill(the.customer.at(name), the.arn)
            assert FULL_TEXT in await fill(the.operator.at(name), the.arn)
            await trio.sleep(5)
            reasons.append([why_not_ready(the.region, name) for name in ("n0", "n1", "n2")])
        assert reasons == [[NO_RECORDS, "", ""], [NO_RECORDS, NO_RECORDS, ""], ["", "", ""]]
        await the.customer.disable_key(key_id=the.arn)
