"""A release's summaries and key inventories give the same bill in every later version."""

import json

import pytest

from keycluster.node.kms.audit.region_marks import REGION_MARKS
from tests.support.stored.stored_region import BILL, KEYCLUSTER, TRAIL, recordings, unpack

SUMMARISED = recordings("summaries")


@pytest.mark.parametrize("name", SUMMARISED)
def test_summaries_verify_and_give_the_releases_bill(name, tmp_path):
    region = unpack(SUMMARISED[name], tmp_path)
    then = json.loads((tmp_path / BILL).read_text())
    assert any(row["operation"] == "Encrypt" for row in then["calls"])
    usage = (*KEYCLUSTER, "audit", "usage", TRAIL, "--account", then["account"], "--month", then["month"], "--json")
    if name in ("summaries-0.6.0", "summaries-0.7.0"):  # The changelog's step for a store from before 0.8.0.
        [own] = (tmp_path / TRAIL).glob(f"AWSLogs/{then['account']}/CloudTrail/*")
        (tmp_path / TRAIL / REGION_MARKS / own.name).mkdir(parents=True)
    for options in ((), ("--no-summaries",)):
        now = json.loads(region.run(*usage, *options))
        assert now["calls"] == then["calls"]
        hours_since = now["keys"][0]["key_hours"] - then["keys"][0]["key_hours"]  # The bill runs to the present hour.
        assert now["keys"] == [key | {"key_hours": key["key_hours"] + hours_since} for key in then["keys"]]
    assert "KeyInventory" in region.run(*KEYCLUSTER, "audit", "query", TRAIL)
    region.run(*KEYCLUSTER, "audit", "verify", TRAIL)
