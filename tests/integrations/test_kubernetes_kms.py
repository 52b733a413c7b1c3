"""`keycluster kubernetes run-plugin` with the real kube-apiserver and etcd."""

import base64
import json
import time

import pytest

from keycluster import SyncKeyClient
from tests.support.full import FULL
from tests.support.integrations.kubernetes import control_plane
from tests.support.region.application_load import application_load
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.region.kms_plugin import kms_plugin
from tests.support.region.two_sites import EAST, WEST, replicated_key, two_sites
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.timeout(900), pytest.mark.product_timing]

SECRETS = "/api/v1/namespaces/default/secrets"
WAIT_S_MAX = 300


def encryption_flags(directory, plugin):
    kms = {"apiVersion": "v2", "name": "keycluster", "endpoint": f"unix://{plugin.socket}", "timeout": "10s"}
    config = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": [{"kms": kms}, {"identity": {}}]}],
    }
    (directory / "encryption.json").write_text(json.dumps(config))
    return {"encryption-provider-config": directory / "encryption.json"}


def write(plane, name):
    return plane.request("POST", SECRETS, {"metadata": {"name": name}, "stringData": {"password": f"hunter2-{name}"}})


def read(plane, name):
    status, secret = plane.request("GET", f"{SECRETS}/{name}")
    assert status == 200, secret
    return base64.b64decode(secret["data"]["password"]).decode()


def stored(plane, name):
    return plane.stored(f"/registry/secrets/default/{name}")


def seconds_until(condition):
    began = time.monotonic()
    wait_for(condition, seconds_max=WAIT_S_MAX)
    return round(time.monotonic() - began)


def test_secrets_survive_a_dead_node_a_rotation_and_a_restart(tmp_path, capfd, monkeypatch):
    with dev_region(tmp_path / "region") as region:
        cli = CommandLine(region, tmp_path, capfd, monkeypatch)
        cli.ok("key create --alias alias/kubernetes")
        cli.ok("iam user create kubernetes")
        cli.ok("iam policy put secrets --user kubernetes --allow kms:Encrypt,kms:Decrypt --on alias/kubernetes")
        cli.ok("iam access-key create --user kubernetes --save plugin.json")

        def key_id():
            metadata = cli.json("key describe alias/kubernetes --brief")["KeyMetadata"]
            return f"{metadata['Arn']}/{metadata['CurrentKeyMaterialId']}".encode()

        node = region.nodes()[0]
        options = ("--endpoints", "plugin.json", "--key", "alias/kubernetes", "--context", "cluster=prod")
        with (
            kms_plugin(*options, "--az", node.az) as plugin,
            control_plane(tmp_path / "kubernetes", encryption_flags(tmp_path, plugin)) as plane,
        ):
            assert write(plane, "old")[0] == 201
            assert stored(plane, "old").startswith(b"k8s:enc:kms:v2:keycluster:")
            old_key_id = key_id()
            assert old_key_id in stored(plane, "old")

            region.kill_node(node.id)
            cli.ok("key rotate alias/kubernetes")
            new_key_id = key_id()
            assert new_key_id != old_key_id
            probes = iter(f"probe-{number}" for number in range(WAIT_S_MAX + 1))

            def uses_new_key():
                name = next(probes)
                assert write(plane, name)[0] == 201
                return new_key_id in stored(plane, name)

            figures = {"new key material in use": seconds_until(uses_new_key)}
            assert write(plane, "new")[0] == 201
            assert new_key_id in stored(plane, "new")

            plane.restart()
            assert (read(plane, "old"), read(plane, "new")) == ("hunter2-old", "hunter2-new")
            assert "data key decrypted" in plugin.log.read_text()
            assert old_key_id in stored(plane, "old")
            plane.kubectl("replace", "-f", "-", input=plane.kubectl("get", "secrets", "-A", "-o", "json").stdout)
            assert new_key_id in stored(plane, "old")
            etcd = b"".join(path.read_bytes() for path in (plane.directory / "etcd").rglob("*") if path.is_file())
            assert b"/registry/secrets/default/old" in etcd
            assert b"hunter2" not in etcd

            cli.ok("key disable alias/kubernetes")
            began = time.monotonic()
            figures["not ready"] = seconds_until(lambda: plane.request("GET", "/readyz")[0] != 200)
            assert plane.request("GET", "/livez")[0] == 200
            assert write(plane, "cached")[0] == 201
            if FULL:
                seconds_until(lambda: write(plane, next(probes))[0] != 201)
                figures["writes fail"] = round(time.monotonic() - began)
            assert read(plane, "new") == "hunter2-new"  # With the cached data key.

            plane.restart(ready="/livez")
            assert plane.request("GET", f"{SECRETS}/new")[0] == 500
            assert write(plane, "refused")[0] == 500
            cli.ok("key enable alias/kubernetes")
            seconds_until(lambda: plane.request("GET", f"{SECRETS}/new")[0] == 200)
    with capfd.disabled():
        print(f"\nseconds until: {figures}")


def test_secrets_and_an_application_survive_the_destruction_of_their_region(tmp_path):
    """First with a plugin that fails over, then with one that knows only the surviving region."""
    with two_sites(tmp_path, east_nodes=3) as (east, west):
        key = replicated_key(east, west, "alias/app")
        first, second = (site.user("app", "Encrypt", "Decrypt", "GenerateDataKey") for site in (east, west))
        options = ("--key", "alias/app", "--endpoints")
        with (
            kms_plugin(*options, east.file_of("app"), "--failover-endpoints", west.file_of("app")) as plugin,
            control_plane(tmp_path / "kubernetes", encryption_flags(tmp_path, plugin)) as plane,
        ):
            assert write(plane, "old")[0] == 201
            assert key.encode() in stored(plane, "old")
            key_id = plugin.call("Status").key_id
            client = SyncKeyClient(first, failover_regions=[second])
            with client, application_load(client, "alias/app") as load:
                load.wait_until_served_by(EAST)
                east.destroy()
                load.wait_until_served_by(WEST)
                assert plugin.call("Status").key_id == key_id
                plugin.kill()
                plugin.start()
                plane.restart()
                assert read(plane, "old") == "hunter2-old"
                assert write(plane, "new")[0] == 201

            with kms_plugin(*options, west.file_of("app")) as moved:
                plane.flags |= encryption_flags(tmp_path, moved)
                plane.restart()
                assert (read(plane, "old"), read(plane, "new")) == ("hunter2-old", "hunter2-new")
