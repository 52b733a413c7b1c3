"""`until_trail_delivered` returns only once records and lists of nodes are in the store."""

import gzip
import json

import pytest

from keycluster.node.kms.audit.node_lists import NODE_LISTS
from tests.support.node.kms.region_in_process import client_of, region_in_process
from tests.support.trail.barrier import until_trail_delivered

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


def operations(store):
    files = store.glob("AWSLogs/*/CloudTrail/**/*.json.gz")
    return [one["eventName"] for file in files for one in json.loads(gzip.decompress(file.read_bytes()))["Records"]]


async def test_it_waits_for_records(tmp_path):
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        store = region.data("n0") / "objects"
        store.mkdir(exist_ok=True)
        (store / "AWSLogs").write_text("a file where the directory should be")
        async with client_of(region, "n0") as client:
            await client.generate_random(number_of_bytes=1)
        with pytest.raises(AssertionError, match=r"n0 has \d+ undelivered records: .* can't store audit records"):
            await until_trail_delivered(region, seconds_max=1)
        (store / "AWSLogs").unlink()
        await until_trail_delivered(region)
        assert "GenerateRandom" in operations(store)

        await region.create_key("n0")  # It passes no gate, so only the leader's poll of the journal records it.
        with pytest.raises(AssertionError, match="writes have no record yet"):
            await until_trail_delivered(region, own_writes=True, seconds_max=1)
        await until_trail_delivered(region, own_writes=True)
        assert "CreateKey" in operations(store)


async def test_it_waits_for_lists(tmp_path):
    async with region_in_process(tmp_path) as region:
        await region.found("n0")
        await until_trail_delivered(region)
        listed = region.data("n0") / "objects" / NODE_LISTS / "us-east-1_n0.json"
        blocker = listed.with_suffix(".json.new")  # A node writes this file, and then renames it.
        blocker.mkdir()
        await region.join("n1", az="a")
        await region.all_serve()
        with pytest.raises(AssertionError, match=r"n0's list of nodes has \['n0'\], but the members are \['n0', 'n1'"):
            await until_trail_delivered(region, seconds_max=5)
        blocker.rmdir()
        await until_trail_delivered(region)
        assert sorted(json.loads(listed.read_text())) == ["n0", "n1"]
