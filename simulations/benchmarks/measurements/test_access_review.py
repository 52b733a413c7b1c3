"""Measures `keycluster account review` with 10,000 keys and 1,000 principals, and its effect on another account."""

import json
import multiprocessing
import os
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest
import trio

from keycluster import KeyClient, Tag
from keycluster.cluster.wire.iam import Tag as IamTag
from tests.support.console.site import console_site
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.dev_region import dev_region
from tests.support.region.encrypt_probe import start_probe

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
KEYS, USERS, ROLES = 10_000, 900, 100
USE = ["kms:Encrypt", "kms:Decrypt", "kms:GenerateDataKey*"]


def identity_policy(number, keys, account):
    """Selects keys by ARN, by tag or by alias, or allows everything."""
    statement = (
        allow(USE, Resource=keys[number * 10 :][:10]),
        allow(USE, Condition={"StringEquals": {"aws:ResourceTag/team": "${aws:PrincipalTag/team}"}}),
        allow(USE, Condition={"ForAnyValue:StringLike": {"kms:ResourceAliases": f"alias/app-{number}0/*"}}),
    )[number % 3]
    role = allow("sts:AssumeRole", Resource=f"arn:aws:iam::{account}:role/role-{number % ROLES}")
    return policy(allow("*") if number % 50 == 0 else statement, role)


async def fill(endpoints_file, account):
    """Half of the keys have a policy of their own, a fifth an alias, and a tenth a grant."""
    keys, users = [], [f"arn:aws:iam::{account}:user/user-{number}" for number in range(USERS)]

    async def each(count, create):
        numbers = iter(range(count))

        async def work():
            for number in numbers:
                await create(number)

        async with trio.open_nursery() as nursery:
            for _ in range(32):
                nursery.start_soon(work)

    async def create_user(number):
        await client.iam.create_user(
            user_name=f"user-{number}", tags=[IamTag(key="team", value=f"team-{number % 100}")]
        )
        await client.iam.create_access_key(user_name=f"user-{number}")

    async def create_key(number):
        own = policy(allow("kms:*", account), allow(USE, users[number % USERS], Sid=f"Key{number}"))
        tags = [Tag(tag_key="team", tag_value=f"team-{number % 100}")]
        keys.append(key := (await client.create_key(tags=tags, policy=own if number % 2 else None)).key_metadata.arn)
        if number % 5 == 0:
            await client.create_alias(alias_name=f"alias/app-{number}/data", target_key_id=key)
        if number % 10 == 0:
            await client.create_grant(key_id=key, grantee_principal=users[number // 10 % USERS], operations=["Decrypt"])

    async def add_policies(number):
        fields = {"policy_name": "own", "policy_document": identity_policy(number, keys, account)}
        await client.iam.put_user_policy(user_name=f"user-{number}", **fields)
        if number < ROLES:
            trust = trust_policy({"AWS": account})
            await client.iam.create_role(role_name=f"role-{number}", assume_role_policy_document=trust)
            await client.iam.put_role_policy(role_name=f"role-{number}", **fields)

    async with KeyClient.from_endpoints(endpoints_file, timeout=120) as client:
        for count, create in ((USERS, create_user), (KEYS, create_key), (USERS, add_policies)):
            await each(count, create)


@pytest.mark.timeout(1_800)
def test_a_review_ends_within_a_minute_and_another_account_keeps_its_latency(tmp_path):
    """The region has one node, which serves both. The reviewer is a user with SecurityAudit."""
    with (
        dev_region(tmp_path / "region", "--nodes", "1") as region,
        console_site(region) as site,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):

        def endpoints_of(credentials):
            file = region.endpoints_file.with_name(f"{credentials.access_key_id}.json")
            secrets = {name: getattr(credentials, name) for name in ("access_key_id", "secret_access_key")}
            file.touch(0o600)
            file.write_text(json.dumps(region.read() | secrets))
            return file

        account = site.new_account()
        site.operator.client.set_account_quota(account=account.id, keys_max=2 * KEYS)
        trio.run(fill, endpoints_of(account.root), account.id)
        auditor = endpoints_of(account.user("auditor"))
        account.client.iam.attach_user_policy(user_name="auditor", policy_arn="arn:aws:iam::aws:policy/SecurityAudit")
        site.operator.client.deliver_audit_records()
        probe = partial(start_probe, pool, region.endpoints_file, "n1")
        idle = probe(20).result()
        probing, begun = probe(300, stop_file=tmp_path / "stop"), time.perf_counter()
        command = [sys.executable, "-m", "keycluster", "account", "review", "--csv", "--endpoints", str(auditor)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True)
        seconds = time.perf_counter() - begun
        (tmp_path / "stop").touch()
        loaded = probing.result()
    print(f"\n{done.stderr}{seconds:.1f} s, {len(done.stdout.splitlines()):,} rows")
    print(f"Encrypt's p99: idle {idle * 1e3:.2f} ms, during the review {loaded * 1e3:.2f} ms")
    assert done.stderr
    assert seconds < 60
    assert loaded < 3 * idle
