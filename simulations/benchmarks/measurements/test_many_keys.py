"""Measures the console's lists and searches with 100,000 keys, and their effect on Encrypt."""

import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest
import trio

from keycluster import KeyClient, Tag
from tests.support.console.site import console_site
from tests.support.policy_region import allow
from tests.support.region.dev_region import dev_region
from tests.support.region.encrypt_probe import start_probe

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
KEYS = int(os.environ.get("KEYCLUSTER_KEYS", "100000"))
KEYS_PER_ALIAS = 5
USERS = 200
PROBE_S = 15
PAGES = {
    "Keys": "/keys",
    "Keys, common alias": "/keys?q=app-1",
    "Keys, one alias": "/keys?q=alias/app-5/",
    "Keys, no such alias": "/keys?q=nothing",
    "Keys, start of an id": "/keys?q=ffff",
    "Keys, common tag": "/keys?tag=team=team-7",
    "Keys, no such tag": "/keys?tag=team=nobody",
    "Keys, common state": "/keys?state=Enabled",
    "Keys, no key in the state": "/keys?state=Disabled",
    "Keys, AWS managed": "/keys?manager=AWS",
    "Users": "/identities/users",
    "Sessions": "/identities/sessions",
    "Custom key stores": "/key-stores",
}


async def fill(endpoints_file):
    numbers = iter(range(KEYS))

    async def create(client):
        for number in numbers:
            tags = [Tag(tag_key="team", tag_value=f"team-{number % 100}")]
            key = (await client.create_key(description=f"Key {number}", tags=tags)).key_metadata
            if number % KEYS_PER_ALIAS == 0:
                await client.create_alias(alias_name=f"alias/app-{number}/data", target_key_id=key.key_id)
            if number < USERS:
                await client.iam.create_user(user_name=f"user-{number}")

    async with KeyClient.from_endpoints(endpoints_file, timeout=120) as client, trio.open_nursery() as nursery:
        for _ in range(128):
            nursery.start_soon(create, client)


def load(browser, name):
    """Returns the time until a page arrives, and how complete it is."""
    begun = time.perf_counter()
    view = browser.get(PAGES[name])
    seconds = time.perf_counter() - begun
    assert view.status == 200, view
    is_partial = "search isn't finished" in view.text
    return seconds, f"{len(view.rows())} rows{', continues' if is_partial else ''}"


@pytest.mark.timeout(1_800)
def test_first_pages_arrive_within_a_second_and_encrypt_keeps_its_latency(tmp_path):
    """The region has one node, which serves both. A user loads the pages, so each key costs policy decisions."""
    with (
        dev_region(tmp_path / "region", "--nodes", "1") as region,
        console_site(region) as site,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        account = site.operator
        account.client.set_account_quota(account=account.id, keys_max=2 * KEYS)
        trio.run(fill, region.endpoints_file)
        account.client.deliver_audit_records()
        browser = site.log_in(account.user("reader", allow(["kms:List*", "kms:Describe*", "iam:List*"])))
        probe = partial(start_probe, pool, region.endpoints_file, "n1", PROBE_S)
        idle = probe().result()
        probing, loads = probe(), {name: [] for name in PAGES}
        while not probing.done():
            for name in PAGES:
                loads[name].append(load(browser, name))
    print(f"\n{KEYS:,} keys, fastest and slowest of {len(loads['Keys'])} loads")
    for name, found in loads.items():
        print(f"{name:28}", *(f"{seconds:5.2f} s, {rows:20}" for seconds, rows in (min(found), max(found))), sep=" | ")
    print(f"Encrypt's p99: idle {idle * 1e3:.2f} ms, during the loads {probing.result() * 1e3:.2f} ms")
    assert max(max(found)[0] for found in loads.values()) < 1
    assert probing.result() < 2 * idle
