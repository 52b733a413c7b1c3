"""The commands of docs/incidents/failback.md, with two regions of real processes and applications that never stop."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from keycluster import SyncKeyClient, Tag, read_endpoints
from keycluster.node.kms.config import load_config
from keycluster.node.kms.upkeep.links.supervisor import PING_EVERY_S
from tests.support.region.hosts import Hosts
from tests.support.region.standby_sites import create_identities
from tests.support.shown_output import check_shown_output
from tests.support.site.page import PAGES, ROOT, blocks
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900), pytest.mark.product_timing]
BLOCKS = blocks("sh", PAGES["failback"])
SHARES = ("--shares-file", "shares/share-1.txt")


class FailbackSite(Hosts):
    """A region of one node, `n`. Its archive and its trail outlive that."""

    def __init__(self, folder):
        super().__init__(folder)
        folder.mkdir()
        self.name, self.data = folder.name, folder / "n/data"
        stores = f'[archive]\nobjects = "{folder}/archive"\n[audit]\nobjects = "{folder}/trail"\n'
        self.configure("n", az="a", processes=1, settings=stores)
        (file := folder / "n/node.toml").write_text(file.read_text().replace("on-prem-1", self.name))
        self.url = f"http://{load_config(file).aws.listen}"
        self.run(
            "region",
            "init",
            *self.config("n"),
            "--endpoints",
            "region.json",
            "--shares",
            "1/1",
            "--shares-to",
            "shares",
        )
        self.start("n")

    def call(self, operation, **request):
        with SyncKeyClient.from_endpoints(self.endpoints, timeout=60) as client:
            return getattr(client, operation)(**request)

    def rotate(self, key):
        """Afterwards the archive has all earlier writes."""
        before = self.call("describe_key", key_id=key).key_metadata.current_key_material_id
        self.call("rotate_key_on_demand", key_id=key)
        wait_for(lambda: self.call("describe_key", key_id=key).key_metadata.current_key_material_id != before)

    def forget_operator(self):
        for file in (self.endpoints, self.endpoints.with_suffix(".ca.pem")):
            file.unlink()

    def follow(self, heading, number=0, *, status=0, trail="trail"):
        variables = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "KEYCLUSTER_ENDPOINTS": str(self.endpoints)}
        variables |= {"EAST_TRAIL": str(self.folder / "trail"), "WEST_TRAIL": trail, "SINCE": "1h"}
        script, west = BLOCKS[heading][number], self.folder.with_name("west")
        shutil.copy(west / "region.json", west / "west.json")
        done = subprocess.run(
            ["bash", "-c", script],
            input="y\n",
            cwd=west,
            env=variables,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        print(f"$ {script}{done.stdout}{done.stderr}")
        assert done.returncode == status
        check_shown_output(PAGES["failback"], script, done.stdout)
        return done.stdout


@pytest.fixture
def sites(tmp_path):
    """Yields both regions, and two replicated keys. The first is `alias/app`."""
    with ExitStack() as stack:
        east, west = (FailbackSite(tmp_path / name) for name in ("east", "west"))
        offers = {}
        for one, other in ((east, west), (west, east)):
            stack.callback(one.end)
            offers[other] = one.call("offer_region_link", peer_region=other.name, accounts=["123456789012"])
        for one, other in ((east, west), (west, east)):
            one.call(
                "accept_region_link",
                peer_region=other.name,
                offer=offers[one].offer,
                fingerprint=offers[one].fingerprint,
            )
        wait_for(lambda: all(one.call("list_region_links").links[0].state == "active" for one in offers))
        keys = [east.call("create_key", multi_region=True).key_metadata.key_id for _ in range(2)]
        for key in keys:
            east.call("replicate_key", key_id=key, replica_region="west")
            east.rotate(key)
        for one in offers:
            one.call("create_alias", alias_name="alias/app", target_key_id=keys[0])
        yield east, west, *keys


@contextmanager
def applications(east, west, monkeypatch):
    """Runs our client with each kind of credentials, and the boto3 recipe. Yields a wait for all to use a region."""
    identities, profiles = {}, east.folder.with_name("profiles")
    for site in (east, west):
        with SyncKeyClient.from_endpoints(site.endpoints, timeout=60) as admin:
            identities[site] = create_identities(site, admin)
        key = identities[site]["access key"]
        with profiles.open("a") as file:
            file.write(f"[profile {site.name}]\nregion = {site.name}\nendpoint_url = {site.url}\n")
            file.write(f"aws_access_key_id = {key.access_key_id}\naws_secret_access_key = {key.secret_access_key}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(profiles))
    exec(blocks("python", (ROOT / "docs/keys/failover.md").read_text())["boto3"][0], recipe := {})
    blobs, regions, failures, is_over = [recipe["blob"]], {}, Counter(), threading.Event()

    def use_recipe(newest):
        recipe["call"]("decrypt", CiphertextBlob=newest)
        made = recipe["call"]("encrypt", KeyId="alias/app", Plaintext=b"data")
        return made["KeyId"], made["CiphertextBlob"]

    def user_of(kind):
        own, other = (read_endpoints(one.endpoints, credentials=identities[one][kind]) for one in (east, west))
        client = stack.enter_context(SyncKeyClient(own, failover_regions=[other]))

        def use(newest):
            client.decrypt(ciphertext_blob=newest)
            made = client.encrypt(key_id="alias/app", plaintext=b"data")
            return made.key_id, made.ciphertext_blob

        return use

    def keep_using(kind, use):
        while not is_over.wait(0.2):
            try:
                arn, blob = use(blobs[-1])
                regions[kind] = arn.split(":")[3]
                blobs.append(blob)
            except Exception as error:  # noqa: BLE001  # Any error fails the test.
                failures[kind, repr(error)] += 1

    def all_use(site):
        regions.clear()
        wait_for(lambda: [*regions.values()] == [site.name] * 4, seconds_max=90, explain=lambda: (regions, failures))

    with ExitStack() as stack, ThreadPoolExecutor(4) as threads:
        try:
            for kind in identities[east]:
                threads.submit(keep_using, kind, user_of(kind))
            threads.submit(keep_using, "boto3", use_recipe)
            all_use(east)
            yield all_use
        finally:
            is_over.set()
    print(f"{2 * len(blobs)} calls")
    assert not failures


@pytest.mark.parametrize("way", ["restore", "rollback", "power cut"])
def test_no_call_fails_and_no_revocation_is_undone_unannounced(sites, way, monkeypatch):
    east, west, used, revoked = sites
    with applications(east, west, monkeypatch) as all_use:
        leaver = east.call("create_access_key", account="123456789012").access_key_id
        east.stop("n")
        old_disk = shutil.copytree(east.data, east.folder / "snapshot")
        east.start("n")
        east.call("deactivate_access_key", access_key_id=leaver)
        east.rotate(used)
        east.call("deliver_audit_records")
        all_use(east)
        east.kill("n")
        all_use(west)
        west.run("key", "promote", "--all-from", "east")
        west.rotate(used)
        west.call("disable_key", key_id=revoked)
        all_use(west)

        if way != "power cut":
            shutil.rmtree(east.data)
            east.forget_operator()
        if way == "restore":
            east.run("region", "restore", "archive", *east.config("n"), "--endpoints", "region.json", *SHARES)
        elif way == "rollback":
            old_disk.rename(east.data)
            east.run("access-key", "recover", *east.config("n"), "--save", "region.json")
        east.start("n")
        east.call("list_keys")
        shown = east.follow("After a power cut" if way == "power cut" else "After a restore", status=1)
        assert all(text in shown for text in (revoked, "Enabled  Disabled", "DisableKey"))
        assert not re.search("not checked(?!: whether the trail was rolled back)", shown)
        east.call("disable_key", key_id=revoked)
        if way != "power cut":
            all_use(west)
            east.follow("After a restore", 1)
        all_use(east)
    assert [one.active for one in east.call("list_access_keys").access_keys if one.access_key_id == leaver] == [False]


def test_a_second_replay_keeps_the_operators_repairs(sites):
    east, _, used, key = sites
    east.stop("n")
    old_disk = shutil.copytree(east.data, east.folder / "snapshot")
    shutil.copytree(east.folder / "trail", east.folder / "rolled-back")
    east.start("n")
    east.call("tag_resource", key_id=key, tags=[Tag(tag_key="access", tag_value="open")])
    east.rotate(used)
    east.stop("n")
    shutil.rmtree(east.data)
    east.forget_operator()
    old_disk.rename(east.data)
    east.run("access-key", "recover", *east.config("n"), "--save", "region.json")
    east.start("n")
    replay = ("region", "confirm-restore", "--trail", "trail", "--replay", "--accept-unsigned", "--yes")
    shown = east.run("region", "confirm-restore", "--trail", "rolled-back")
    assert all(text in shown for text in ("none of the lost writes", "a replay may overwrite"))
    assert "may overwrite" not in east.run(*replay, "--no-confirm")
    assert east.call("list_resource_tags", key_id=key).tags[0].tag_value == "open"
    east.call("tag_resource", key_id=key, tags=[Tag(tag_key="access", tag_value="blocked")])
    east.run(*replay)
    assert east.call("list_resource_tags", key_id=key).tags[0].tag_value == "blocked"


def test_a_paused_region_does_not_wait_for_a_ping_to_doubt_its_comparison(sites):
    east, west, *_ = sites
    wait_for(lambda: not east.call("list_nodes").may_be_behind)
    try:
        for site in (east, west):
            os.kill(site.pid("n"), signal.SIGSTOP)
        time.sleep(2 * PING_EVERY_S + 1)
        os.kill(east.pid("n"), signal.SIGCONT)
        wait_for(lambda: east.call("list_nodes").may_be_behind)
        assert "this node was paused" in east.log("n")
    finally:
        for site in (east, west):
            os.kill(site.pid("n"), signal.SIGCONT)


def test_policies_differ_by_their_content_and_not_by_their_layout(sites):
    east, west, key, _ = sites
    for name, count in (("a:east:b c", 0), ("a:east:bc", 1), ("a:west:b c", 1)):
        for site, tenant, indent in ((east, "a:east:b c", None), (west, name, 2)):
            values = {"kms:EncryptionContext:tenant": [tenant, "arn:aws:sqs:east:123456789012:queue"]}
            statement = {"Effect": "Allow", "Principal": {"AWS": "123456789012"}, "Action": "kms:*", "Resource": "*"}
            statements = [statement, statement | {"Effect": "Deny", "Condition": {"StringEquals": values}}]
            policy = json.dumps({"Version": "2012-10-17", "Statement": statements}, indent=indent)
            site.call("put_key_policy", key_id=key, policy=policy)
        assert f"{count} difference" in east.follow("After a power cut", status=1)


def test_a_copy_of_the_trail_proves_nothing_about_the_latest_revocations(sites):
    east, west, key, _ = sites
    west.call("deliver_audit_records")
    shutil.copytree(west.folder / "trail", west.folder / "copy")
    west.call("disable_key", key_id=key)
    assert "not checked: the latest revocations" in east.follow("After a power cut", status=1, trail="copy")
