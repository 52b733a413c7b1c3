"""A platform's customer gets ten times its rate limit, on three real nodes of two processes.

With KEYCLUSTER_MEASURE=1, the region has 1,000 accounts, and the test checks and prints the accuracy.
"""

import os
import time
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import cycle

import pytest
import trio

from keycluster import Credentials, KeyClient, errors, read_endpoints
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.region.many_accounts import for_all

IS_MEASURED = bool(os.environ.get("KEYCLUSTER_MEASURE"))
ACCOUNTS, LIMIT, OTHERS_RATE, SECONDS = (1_000, 50, 200, 40) if IS_MEASURED else (10, 5, 10, 6)
PLATFORM = "arn:aws:iam::123456789012:root"
CONNECTIONS_PER_NODE = 4  # The kernel gives each to one of the node's processes.


def open_customers(endpoints):
    """Returns the ARN of each customer's key, which the platform may use."""

    async def open_one(platform, number):
        made = await platform.create_account(name=f"customer-{number}")
        own = replace(endpoints, credentials=Credentials(made.access_key_id, made.secret_access_key))
        async with KeyClient(own, timeout=60) as root:
            key = (await root.create_key()).key_metadata.arn
            await root.create_grant(key_id=key, grantee_principal=PLATFORM, operations=["Encrypt"])
        return key

    return [key for _, key in sorted(for_all(lambda _: endpoints, range(ACCOUNTS), open_one).items())]


async def call_at(rate, keys, clients, outcomes, timeout):
    """Begins calls at this rate, however long they take. Appends each one's end and whether it was served."""

    async def call(client, key):
        try:
            await client.encrypt(key_id=key, plaintext=b"x", timeout=timeout)
        except errors.KeyclusterError as error:
            outcomes.append((trio.current_time() - began, type(error).__name__))
        else:
            outcomes.append((trio.current_time() - began, "served"))

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number, client, key in zip(range(rate * SECONDS), cycle(clients), cycle(keys), strict=False):
            await trio.sleep_until(began + number / rate)
            nursery.start_soon(call, client, key)


@pytest.mark.timeout(900 if IS_MEASURED else 120)
def test_only_the_noisy_customer_is_throttled_and_status_names_it(tmp_path, capfd, monkeypatch):
    noisy, others, named_after = [], [], []

    def watch():
        began = time.monotonic()
        for _ in range(SECONDS + 30):
            if "busiest owners of keys:\n  customer-0 (" in cli.run("status")[1]:
                named_after.append(time.monotonic() - began)
                return
            time.sleep(1)

    async def run():
        async with AsyncExitStack() as stack:
            places = [replace(endpoints, nodes=(node,)) for node in endpoints.nodes] * CONNECTIONS_PER_NODE
            clients = [await stack.enter_async_context(KeyClient(place)) for place in places]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call_at, 10 * LIMIT, keys[:1], clients, noisy, 0.5)
                nursery.start_soon(call_at, OTHERS_RATE, keys[1:], clients, others, 30)
                await trio.to_thread.run_sync(watch)

    with dev_region(tmp_path / "region", "--processes", "2") as region:
        cli, endpoints = CommandLine(region, tmp_path, capfd, monkeypatch), read_endpoints(region.endpoints_file)
        keys = open_customers(endpoints)
        cli.ok(f"account quota --all-accounts --calls-per-second {4 * LIMIT}")
        cli.ok(f"account quota customer-0 --calls-per-second {LIMIT}")
        trio.run(run)
        assert f"were throttled; its limit is {LIMIT} a second" in cli.ok("status")
    assert {outcome for _, outcome in others} == {"served"}
    assert named_after
    assert 0 < Counter(outcome for _, outcome in noisy)["served"] < len(noisy) * 2 / 3
    if IS_MEASURED:
        tens = Counter(int(at // 10) for at, outcome in noisy if outcome == "served")
        rates = [tens[number] / 10 for number in range(SECONDS // 10)]
        with capfd.disabled():
            print(f"\nserved a second, in each 10 s: {rates}; named after {named_after[0]:.1f} s")
        assert all(0.8 * LIMIT <= rate <= 1.2 * LIMIT for rate in rates[1:])
        assert named_after[0] < 10
