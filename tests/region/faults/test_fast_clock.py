"""A real node with two processes recovers from a clock that was 40 days fast, and destroys only what is confirmed."""

import json
import time

import pytest

from tests.support.region.hosts import Hosts
from tests.support.waiting import wait_for

pytestmark = pytest.mark.product_timing

DAY = 86_400
SETTABLE_CLOCK = """
import os, time
real, offset = time.time_ns, os.path.join(os.path.dirname(__file__), "offset")
time.time_ns = lambda: real() + int(os.readlink(offset)) * 10**9
"""


@pytest.mark.slow
def test_a_fast_clock_is_undone(tmp_path, request):
    hosts = Hosts(tmp_path)
    request.addfinalizer(hosts.end)
    (clock := tmp_path / "clock").mkdir()
    (clock / "sitecustomize.py").write_text(SETTABLE_CLOCK)

    def run(*words):
        return json.loads(hosts.run(*words, "--json"))

    def dry_run():
        return run("region", "confirm-time", "--dry-run")

    def set_clock(days):
        (clock / "new").symlink_to(str(days * DAY))
        (clock / "new").replace(clock / "offset")

    def move_region(days):
        set_clock(days)
        wait_for(lambda: round((dry_run()["ClusterTime"] - time.time()) / DAY) == days, seconds_max=60)

    set_clock(0)
    hosts.configure("a", az="a", processes=2)
    hosts.init("a")
    hosts.start("a", under=("env", f"PYTHONPATH={clock}"))
    hosts.until_serves("a", "voter")
    wait_for(lambda: dry_run()["ProvenTime"], seconds_max=60)
    key = hosts.run("key", "create").rpartition("/")[2]
    hosts.run("key", "schedule-deletion", key)
    move_region(40)
    hosts.run("key", "create")
    assert key in (listed := hosts.run("region", "confirm-time", "--dry-run"))
    assert "0.0 of its 30.0 days have run" in listed
    assert key in str(hosts.status()["a"]["warnings"])
    move_region(0)
    assert dry_run()["Due"] == []
    hosts.run("region", "confirm-time")
    wait_for(lambda: "cluster time was set back" in hosts.log("a"))
    assert "restart applications" in str(hosts.status()["a"]["warnings"])
    move_region(31)
    assert [due["Kind"] for due in dry_run()["Due"]] == ["key"]
    hosts.run("region", "confirm-time")
    wait_for(lambda: key not in str(run("key", "list")), seconds_max=60)
