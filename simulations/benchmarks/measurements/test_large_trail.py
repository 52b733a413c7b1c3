"""Measures the console's Audit and Usage pages with 1,000,000 audit records, and their effect on Encrypt."""

import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from tests.support.console.site import Browser, console_site
from tests.support.region.dev_region import dev_region
from tests.support.region.encrypt_probe import start_probe
from tests.support.region.large_trail import RARE_USER, key_id, write_trail
from tests.support.waiting import wait_for

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
RECORDS = int(os.environ.get("KEYCLUSTER_RECORDS", "1000000"))
KEYS = 100_000
SPANS = {"25,920 files": 30 * 86_400, "21 files": 35 * 60}
NODE = "n1"
PROBE_S = 20
SETTLE_S_MAX = 300
PAGES = {
    "Audit": "/audit?",
    "Audit, one user in twenty": "/audit?principal=user/app7&operation=Decrypt&",
    "Audit, one key": f"/audit?key={key_id(7)}&",
    "Audit, only the oldest record": f"/audit?principal=user/{RARE_USER}&",
    "Audit, no match": "/audit?operation=Sign&",
    "Usage": "/usage?",
}


def load(browser: Browser, name: str) -> tuple[float, str]:
    """Returns the time until a page arrives, and how complete it is."""
    begun = time.perf_counter()
    view = browser.get(f"{PAGES[name]}node={NODE}")
    seconds = time.perf_counter() - begun
    assert view.status == 200, view
    is_partial = any(text in view.text for text in ("Searching the records", "Searched back", "Counting usage"))
    return seconds, f"{len(view.rows())} rows{', continues' if is_partial else ''}"


def seconds_until(condition) -> float:
    begun = time.perf_counter()
    wait_for(condition, seconds_max=SETTLE_S_MAX)
    return time.perf_counter() - begun


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("layout", SPANS)
def test_first_pages_arrive_within_a_second_and_encrypt_keeps_its_latency(tmp_path, layout):
    """The first loads are cold: the node has no helper process and no report."""
    with (
        dev_region(tmp_path / "region") as region,
        console_site(region) as site,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        account = site.new_account()
        write_trail(region.folder / "objects", account.id, records=RECORDS, seconds=SPANS[layout], keys=KEYS)
        os.sync()
        browser, probe = site.log_in(account.root), partial(start_probe, pool, region.endpoints_file, NODE, PROBE_S)
        idle = probe().result()
        probing, begun = probe(), time.perf_counter()
        cold = {name: load(browser, name) for name in PAGES}
        slowest = 0.0
        while not probing.done():
            slowest = max(slowest, *(load(browser, name)[0] for name in PAGES))
        seconds_until(lambda: "continues" not in load(browser, "Usage")[1])
        counted_s = time.perf_counter() - begun
        seconds_until(
            lambda: not load(browser, "Audit, one user in twenty")[1].startswith("0 rows")
        )  # Finds its links.
        warm = {name: load(browser, name) for name in PAGES}
    print(f"\n{RECORDS:,} records in {layout}")
    for name in PAGES:
        print(f"{name:32}", *(f"{seconds:5.2f} s, {rows:20}" for seconds, rows in (cold[name], warm[name])), sep=" | ")
    print(f"slowest load during the probe {slowest:.2f} s; usage counted within {counted_s:.0f} s")
    print(f"Encrypt's p99: idle {idle * 1e3:.2f} ms, during the loads {probing.result() * 1e3:.2f} ms")
    assert max(seconds for seconds, _ in (*cold.values(), *warm.values())) < 1
    assert probing.result() < 2 * idle
