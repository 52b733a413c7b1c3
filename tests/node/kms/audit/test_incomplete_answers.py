"""A bill or a search that lacks calls says so, in a region whose nodes keep their own audit files."""

import csv
import io
import json
import shutil
from dataclasses import replace

import pytest
import trio

from keycluster.node.kms.audit import node_list_writer
from keycluster.node.kms.audit.node_lists import NODE_LISTS
from tests.support.health.patient import patient_region
from tests.support.node.kms.region_in_process import ACCOUNT

pytestmark = pytest.mark.slow

KEY_ID = "11111111-2222-4333-8444-555555555555"


def lengths_of_node_lists(folder):
    return [len(json.loads(path.read_bytes())) for path in folder.glob(f"**/{NODE_LISTS}*.json")]


def listed_by_n0(folder, node):
    lists = (json.loads(path.read_bytes()) for path in folder.glob(f"**/{NODE_LISTS}*_n0.json"))
    return [one[node] for one in lists if node in one]


async def test_a_bill_without_every_nodes_files_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(node_list_writer, "POLL_S", 0.05)
    async with patient_region(tmp_path, azs="abc") as patient:
        await patient.run("key create")
        await patient.run("audit usage", status=1)
        assert patient.output.splitlines()[0].endswith(": incomplete")
        assert patient.errors.count("incomplete: Calls at other nodes are missing") == 1
        await patient.run("audit usage --json", status=1)
        assert len(json.loads(patient.output)["omissions"]) == 1
        await patient.run("audit usage --csv", status=1)
        assert next(csv.DictReader(io.StringIO(patient.output)))["kind"] == "incomplete"

        with trio.fail_after(20):
            while lengths_of_node_lists(tmp_path) != [3] * 3:  # noqa: ASYNC110
                await trio.sleep(0.05)


async def test_a_search_for_a_key_that_may_be_another_accounts_is_not_complete(tmp_path):
    async with patient_region(tmp_path) as patient:
        await patient.run("key create --json")
        own = json.loads(patient.output)["KeyMetadata"]
        for key in (own["Arn"], own["KeyId"], own["KeyId"].upper()):
            await patient.run(f"audit query --key {key}")
            assert f"Searched only account {ACCOUNT}. Complete until" in patient.errors
        for key in (own["Arn"].replace(ACCOUNT, "200000000001"), KEY_ID):
            await patient.run(f"audit query --key {key}", status=1)
            assert "incomplete: " in patient.errors
            assert f"Searched only account {ACCOUNT}. Records are delivered until" in patient.errors
        await patient.run("audit usage")


async def test_calls_from_before_a_change_of_store_are_missing_until_their_files_are_moved(tmp_path):
    async with patient_region(tmp_path) as patient:
        region, store = patient.region, tmp_path / "store"
        await patient.run("key create")
        await patient.restart("n0", audit=replace(region.config("n0").audit, objects=store))
        await region.all_serve()
        await patient.run("audit usage", status=1)
        assert "from before it delivered to the present store" in patient.errors
        await patient.run("audit query --operation CreateKey", status=1)
        assert "Complete" not in patient.errors

        shutil.copytree(region.data("n0") / "objects", store, dirs_exist_ok=True)
        shutil.rmtree(region.data("n0") / "objects")
        await patient.run("audit query --operation CreateKey")
        assert ("CreateKey" in patient.output, "Complete" in patient.errors) == (True, True)


async def test_a_node_list_keeps_a_removed_node_with_the_time(tmp_path, monkeypatch):
    monkeypatch.setattr(node_list_writer, "POLL_S", 0.05)
    async with patient_region(tmp_path, azs="abc") as patient:
        await patient.region.join("n3", az="a")

        async def until_listed(is_removed):
            with trio.fail_after(30):
                while not any(is_removed == ("removed" in one) for one in listed_by_n0(tmp_path, "n3")):  # noqa: ASYNC110
                    await trio.sleep(0.05)

        await until_listed(is_removed=False)
        await patient.run("node remove n3 --yes")
        await until_listed(is_removed=True)
