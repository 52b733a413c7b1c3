"""`keycluster dev` links its regions, and operators manage links with `keycluster region link`."""

import json
from urllib.request import urlopen

import pytest

from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

EAST, WEST, NORTH = "us-east-1", "eu-west-1", "eu-north-1"
ACCOUNT = "123456789012"


def link(dev, region, *arguments, status=0):
    done = dev.command("region", "link", *arguments, "--endpoints", str(dev.endpoints_file), "--region", region)
    assert done.returncode == status, done.stderr
    return done


def states(dev):
    regions = json.loads(dev.operate("status", "--json").stdout)["regions"]
    return {(name, one["peer_region"]): one["state"] for name, region in regions.items() for one in region["links"]}


@pytest.mark.nightly
def test_operators_replace_a_link_and_dev_links_a_third_region(tmp_path):
    with dev_region(tmp_path / "dev", "--regions", f"{EAST},{WEST}", "--nodes", "1") as dev:
        assert states(dev) == {(EAST, WEST): "active", (WEST, EAST): "active"}
        fingerprints = {}
        for here, there in ((EAST, WEST), (WEST, EAST)):
            link(dev, here, "remove", there)
            offered = link(dev, here, "offer", there, "--account", ACCOUNT)
            (tmp_path / here).write_text(offered.stdout)
            fingerprints[here] = offered.stderr.split()[1]
        wrong = ("accept", WEST, "--offer", str(tmp_path / WEST), "--fingerprint", fingerprints[EAST])
        [line] = link(dev, EAST, *wrong, status=1).stderr.splitlines()
        assert "fingerprint of this region's own offer" in line
        for here, there in ((EAST, WEST), (WEST, EAST)):
            link(dev, here, "accept", there, "--offer", str(tmp_path / there), "--fingerprint", fingerprints[there])
        wait_for(lambda: f"link to {WEST}: active, connected, lag 0 s" in link(dev, EAST, "list").stdout)
        with urlopen(f"http://{dev.nodes(EAST)[0].metrics.removeprefix('http://').partition('/')[0]}/metrics") as page:
            assert f'keycluster_link_connected{{peer="{WEST}"}} 1.0' in page.read().decode()
        wait_for(lambda: states(dev)[WEST, EAST] == "active")
    with dev_region(tmp_path / "dev", "--regions", f"{EAST},{WEST},{NORTH}", "--nodes", "1") as dev:
        assert list(states(dev).values()) == ["active"] * 6
        assert fingerprints[WEST] in link(dev, EAST, "list").stdout
