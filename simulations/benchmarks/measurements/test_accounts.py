"""Measures a guardrail's cost, a review and an inventory of all accounts, and a large erasure's effect on others."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import replace

import pytest
import trio

from keycluster import Credentials, KeyClient, SyncKeyClient, read_endpoints
from keycluster.simulations.benchmarks.processes import region as single_node
from tests.support.fake_time import FakeTime
from tests.support.region.dev_region import dev_region
from tests.support.region.many_accounts import fill_second_company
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


def measured(region, *words):
    """Returns a command's output, its seconds and its peak memory in MiB."""
    command = [sys.executable, "-m", "keycluster", *words, "--endpoints", region.endpoints_file]
    began = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        printed = process.stdout.read().decode()
        _, status, usage = os.wait4(process.pid, 0)
    seconds, mib = time.perf_counter() - began, usage.ru_maxrss / 1_024
    print(f"\n{' '.join(words[:3])}: {seconds:.0f} s, with {usage.ru_utime:.0f} s of CPU time and {mib:.0f} MiB")
    assert status == 0
    return printed, seconds, mib


@pytest.mark.timeout(1_800)
def test_the_inventory_of_a_thousand_accounts_takes_half_a_minute(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        trio.run(fill_second_company, read_endpoints(region.endpoints_file))
        printed, seconds, mib = measured(region, "key", "list", "--all-accounts", "--csv")
    assert len(set(printed.splitlines())) == 1 + 20_000
    assert seconds < 30
    assert mib < 200


@pytest.mark.timeout(1_800)
def test_a_thousand_accounts_are_reviewed_in_five_minutes(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        role, _ = trio.run(fill_second_company, read_endpoints(region.endpoints_file))
        printed, seconds, mib = measured(region, "account", "review", "--all-accounts", "--trust", role)
    assert ("Shared keys: 0" in printed, "20,000 findings for trusted" in printed) == (True, True)
    assert seconds <= 300
    assert mib < 300
