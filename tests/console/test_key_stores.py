"""Custom key stores, with the real HSM nodes of `keycluster dev`."""

import time

import pytest
from msgspec.structs import replace

from keycluster import KeyClient
from keycluster.cluster.wire.hsm_clusters import ListHsmClustersResponse
from tests.support.console.commands import checked
from tests.support.console.site import WAIT_S_MAX, console_site
from tests.support.region.dev_region import dev_region

pytestmark = pytest.mark.nightly


def wait_for(view, state):
    deadline = time.monotonic() + WAIT_S_MAX
    while f"State {state} " not in view.browser.fragment(f"{view.path}/state").text:
        assert time.monotonic() < deadline, view
        time.sleep(0.1)
    return checked(view.browser.get(view.path))


def test_a_partition_is_told_from_a_member_that_is_down(tmp_path, monkeypatch):
    """The region's answer is altered, because the members of `dev` can't be cut off from each other."""
    real, trouble = KeyClient.list_hsm_clusters, None

    async def partitioned(client, **request):
        [cluster] = (await real(client, **request)).hsm_clusters
        one, other = cluster.health
        other = replace(other, trouble=trouble, counts=()) if trouble else other
        health = replace(one, unreached=(other.node_id,)), other
        return ListHsmClustersResponse(hsm_clusters=(replace(cluster, health=health),))

    with dev_region(tmp_path / "region", "--nodes", "1", "--hsm", "2") as region, console_site(region) as site:
        stores = site.log_in(site.operator.root).get("/key-stores")
        store = wait_for(stores.follow(stores.rows()[0][0]), "Connected")
        monkeypatch.setattr(KeyClient, "list_hsm_clusters", partitioned)
        store = checked(store.browser.get(store.path))
        one, other = store.rows("HSMs")
        assert (one[-1], "is partitioned" in store.text) == (f"Cut off from {other[0]}", True)
        trouble = "<b>the connection closed"
        store = checked(store.browser.get(store.path))
        assert [row[-1] for row in store.rows("HSMs")] == ["Serving", f"Unavailable {trouble}"]
        assert "is partitioned" not in store.text


def test_a_store_is_disconnected_and_connected(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1", "--hsm", "2") as region, console_site(region) as site:
        assert "No custom key stores" in checked(site.log_in(site.new_account().root).get("/key-stores")).text
        stores = checked(site.log_in(site.operator.root).get("/key-stores"))
        store = wait_for(stores.follow(stores.rows()[0][0]), "Connected")
        assert len(store.rows("HSMs")) >= 2
        key = checked(store.follow("Create key").submit("Create key", alias="in-hsm"))
        store = checked(store.browser.get(store.path))
        assert {row[-1] for row in store.rows("HSMs")} == {"Serving"}
        assert ["Service users", "1", "1"] in store.rows("Objects in the HSMs")
        checked(key.follow("Try").submit("Encrypt", message="x"))
        confirmation = checked(store.follow("Disconnect"))
        assert "Last use Encrypt with alias/in-hsm" in confirmation.text
        store = wait_for(checked(confirmation.submit("Disconnect")), "Disconnected")
        assert ["alias/in-hsm", "Unavailable", ""] in store.rows("Keys")
        assert {row[-1] for row in store.rows("HSMs")} == {"Unknown"}
        assert "alias/in-hsm" in checked(store.follow("Search all").submit("Search", state="Unavailable")).text
        store = wait_for(checked(store.follow("Connect").confirm()), "Connected")
        assert ["alias/in-hsm", "Enabled", ""] in store.rows("Keys")
