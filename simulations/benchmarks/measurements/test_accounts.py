"""Measures the cost of a guardrail, and the effect of a large account's erasure on the other accounts."""

import json
import os
import time
from contextlib import ExitStack
from dataclasses import replace

import pytest
import trio

from keycluster import Credentials, KeyClient, SyncKeyClient, read_endpoints
from keycluster.simulations.benchmarks.processes import region as single_node
from tests.support.fake_time import FakeTime
from tests.support.region.dev_region import dev_region
from tests.support.region.rate_comparison import ClosedLoop, compare

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
KEYS, GRANTS = 10_000, 20_000
PLATFORM = "999900001111"
DENIALS = (
    ("kms:ScheduleKeyDeletion", {"NumericLessThan": {"kms:ScheduleKeyDeletionPendingWindowInDays": 30}}),
    ("kms:*", {"StringNotEquals": {"aws:PrincipalAccount": ["${aws:ResourceAccount}", PLATFORM]}}),
    ("*", {"NotIpAddress": {"aws:SourceIp": "127.0.0.0/8"}}),
    ("*", {"StringEquals": {"aws:PrincipalOrgID": "o-quarantine0"}}),
    ("kms:*", {"StringEquals": {"aws:ResourceTag/frozen": "true"}}),
    ("kms:Encrypt", {"StringEquals": {"kms:EncryptionContext:tenant": "forbidden"}}),
    ("kms:*", {"ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:role/legacy-*"}}),
    ("kms:PutKeyPolicy", {"Bool": {"kms:BypassPolicyLockoutSafetyCheck": "true"}}),
    ("kms:CreateKey", {"StringEquals": {"kms:KeySpec": "RSA_2048"}}),
    ("iam:CreateUser", {"StringNotEquals": {"aws:PrincipalAccount": PLATFORM}}),
)
"""Six of the ten apply to Encrypt, and two of those test a value of the request."""


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("api", "connections"), [("aws", 16), ("native", 64)])
def test_encrypt_keeps_its_rate_under_a_guardrail(tmp_path, api, connections):
    """The caller is a root with the default key policy, which needs no policy decision without a guardrail."""
    statements = [{"Effect": "Deny", "Action": action, "Resource": "*", "Condition": when} for action, when in DENIALS]
    with ExitStack() as stack:
        nodes = [stack.enter_context(single_node(tmp_path / name, nodes=1)) for name in ("without", "with")]
        with SyncKeyClient.from_endpoints(nodes[1].endpoints_file) as operator:
            operator.set_guardrail(policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))
        ratios = compare(*(ClosedLoop(node, "Encrypt", api, connections, stack) for node in nodes), rounds=480)
    print(f"\nEncrypt, {api} API, with a guardrail of {len(DENIALS)} statements: {ratios}")
    assert ratios.rate >= 0.95


async def fill(customer):
    first, numbers = (await customer.create_key()).key_metadata.key_id, iter(range(1, KEYS + GRANTS))
    grant = {"key_id": first, "grantee_principal": f"arn:aws:iam::{PLATFORM}:root", "operations": ["Decrypt"]}

    async def create():
        for number in numbers:
            await (customer.create_key() if number < KEYS else customer.create_grant(**grant))

    async with trio.open_nursery() as nursery:
        for _ in range(128):
            nursery.start_soon(create)


async def probe(node, key_id, latencies):
    """Calls one node without a retry at another, so that any failure ends the test."""
    while True:
        for name, call in (
            ("Encrypt", lambda: node.encrypt(key_id=key_id, plaintext=b"x")),
            ("UpdateKeyDescription", lambda: node.update_key_description(key_id=key_id, description="")),
        ):
            began = time.perf_counter()
            await call()
            latencies.setdefault(name, []).append(time.perf_counter() - began)
        await trio.sleep(0.02)


@pytest.mark.timeout(1_800)
async def test_erasing_a_large_account_fails_no_other_call_and_causes_no_election(tmp_path, monkeypatch):
    clocks, latencies = FakeTime(tmp_path, monkeypatch), {}
    with dev_region(tmp_path / "region") as region:
        endpoints = read_endpoints(region.endpoints_file)
        async with KeyClient(endpoints, timeout=60) as operator, trio.open_nursery() as nursery:
            new = await operator.create_account(name="large")
            root = Credentials(new.access_key_id, new.secret_access_key)
            async with KeyClient(replace(endpoints, credentials=root), timeout=120) as customer:
                await fill(customer)
            key_id, term = (await operator.create_key()).key_metadata.key_id, (await operator.node_status()).term
            for node in region.nodes():
                nursery.start_soon(probe, operator.at(node.id), key_id, latencies)
            await operator.close_account(account=new.account, pending_window_in_days=7)
            clocks.jump_to(8)
            await trio.sleep(10)
            await operator.confirm_time()
            began = time.perf_counter()
            while (await operator.describe_account(account="large")).state != "Closed":
                await trio.sleep(0.5)
            seconds = time.perf_counter() - began
            await trio.sleep(15)  # Ticks delete the grants.
            assert (await operator.node_status()).term == term
            nursery.cancel_scope.cancel()
    print(f"\n{KEYS:,} keys and {GRANTS:,} grants erased in {seconds:.0f} s")
    for name, taken in latencies.items():
        taken.sort()
        print(f"{name}: {len(taken):,} calls, p99 {taken[len(taken) * 99 // 100]:.3f} s, slowest {taken[-1]:.3f} s")
