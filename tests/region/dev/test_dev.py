"""`keycluster dev` on real processes: the guarantees about its directory."""

import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

import pytest
from botocore.exceptions import SSLError
from pymongocrypt.errors import MongoCryptError

from keycluster import KeyClient
from tests.support.full import FULL
from tests.support.mongo_driver import MongoDriver
from tests.support.policy_region import allow
from tests.support.ports import free_port
from tests.support.region.callers import Callers
from tests.support.region.dev_region import REGION, DevRegion, dev_region
from tests.support.waiting import wait_for

pytestmark = pytest.mark.product_timing

WAIT_S_MAX = 30.0


def run_dev(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Runs a `dev` that is expected to exit by itself."""
    return subprocess.run(
        [sys.executable, "-m", "keycluster", "dev", "--dir", str(folder), *options],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=WAIT_S_MAX,
        check=False,
    )


async def test_the_endpoints_file_is_what_was_promised(region: DevRegion) -> None:
    """It has the documented fields, mode 0600, three live nodes in three AZs, and ports below the ephemeral range."""
    content = json.loads(region.dev_endpoints_file.read_text())
    assert set(content) == {"regions", "account", "access_key_id", "secret_access_key", "ca_file"}
    assert list(content["regions"]) == ["us-east-1"]
    assert set(content["regions"]["us-east-1"]) == {"nodes"}
    nodes = content["regions"]["us-east-1"]["nodes"]
    assert [set(node) for node in nodes] == [{"id", "az", "role", "native", "aws", "metrics", "pid"}] * 3
    assert len({node["az"] for node in nodes}) == len({node["pid"] for node in nodes}) == 3
    assert {node["role"] for node in nodes} == {"voter"}
    ports = [int(node[api].rpartition(":")[2]) for node in nodes for api in ("native", "aws")]
    ports += [int(node["metrics"].removesuffix("/metrics").rpartition(":")[2]) for node in nodes]
    assert len(set(ports)) == 9
    assert max(ports) < 32_768
    assert all(node["native"].startswith("127.0.0.1:") for node in nodes)
    assert all(node["aws"].startswith("http://127.0.0.1:") for node in nodes)
    assert region.dev_endpoints_file.stat().st_mode & 0o777 == 0o600
    assert content["account"] == "123456789012"
    assert "BEGIN CERTIFICATE" in Path(content["ca_file"]).read_text()
    async with KeyClient.from_endpoints(region.dev_endpoints_file) as client:
        assert all([(await client.at(node["id"]).node_status()).serving for node in nodes])


def test_nodes_are_in_the_group_of_dev(region: DevRegion) -> None:
    """One signal to the group, such as a terminal's Ctrl-C, reaches all of them."""
    assert len({os.getpgid(node.pid) for node in region.nodes()}) == 1


def test_a_second_dev_in_the_folder_is_refused(region: DevRegion) -> None:
    """It fails immediately with one line, and the first keeps running."""
    done = run_dev(region.folder)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == f"keycluster: {region.folder} is in use by another `keycluster dev`\n"
    assert region.dev_endpoints_file.exists()
    assert all(node.is_running for node in region.nodes())


@pytest.mark.nightly
async def test_the_same_folder_starts_again_with_its_keys(tmp_path: Path) -> None:
    """SIGTERM stops every process and removes endpoints.json. A restart has the same ports, credentials and keys."""
    region = DevRegion(tmp_path / "region").start()
    before = region.read()
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        key = (await client.create_key()).key_metadata.key_id
        blob = (await client.encrypt(key_id=key, plaintext=b"from before")).ciphertext_blob
    nodes = region.nodes()
    region.stop()
    assert not any(node.is_running for node in nodes)
    assert not region.dev_endpoints_file.exists()
    with dev_region(tmp_path / "region") as region:
        after = region.read()
        for content in (before, after):
            for node in content["regions"]["us-east-1"]["nodes"]:
                del node["pid"]
        assert after == before
        async with KeyClient.from_endpoints(region.endpoints_file) as client:
            assert (await client.decrypt(ciphertext_blob=blob)).plaintext == b"from before"


@pytest.mark.nightly
def test_nodes_end_with_a_killed_dev(tmp_path: Path) -> None:
    """SIGKILL of `dev` alone also ends its nodes, even a paused one, and leaves nothing that blocks a restart."""
    region = DevRegion(tmp_path / "region", "--nodes", "2").start()
    nodes = region.nodes()
    nodes[1].signal(signal.SIGSTOP)
    dev = int(Path(f"/proc/{nodes[0].pid}/stat").read_text().rpartition(") ")[2].split()[1])
    os.kill(dev, signal.SIGKILL)
    wait_for(lambda: not any(node.is_running for node in nodes))
    # The killed `dev` left this file. Remove it, so that we wait for the next one's.
    region.dev_endpoints_file.unlink()
    with dev_region(tmp_path / "region") as again:
        assert not {node.pid for node in again.nodes()} & {node.pid for node in nodes}


@pytest.mark.nightly
def test_ctrl_c_stops_all_of_it(tmp_path: Path) -> None:
    """SIGINT to the process group, as from a terminal, stops everything cleanly and without a traceback."""
    region = DevRegion(tmp_path / "region", "--nodes", "2").start()
    nodes = region.nodes()
    os.killpg(os.getpgid(nodes[0].pid), signal.SIGINT)
    wait_for(lambda: not region.dev_endpoints_file.exists() and not any(node.is_running for node in nodes))
    region.stop()
    logs = [region.node_folder(node.id) / "node.log" for node in nodes]
    assert all('event="node has stopped"' in log.read_text() for log in logs)
    assert "Traceback" not in region.says()
    assert "has exited" not in region.says()


@pytest.mark.nightly
def test_a_lost_node_is_no_new_region(tmp_path: Path) -> None:
    """If the first node's directory is lost, the others continue without it, and no second region is founded."""
    with dev_region(tmp_path / "region") as region:
        ca = Path(region.read()["ca_file"]).read_text()
    shutil.rmtree(region.node_folder("n1") / "data")
    done = run_dev(tmp_path / "region")
    assert done.returncode == 1
    assert "node n1 can't join us-east-1" in done.stderr
    assert Path(region.read()["ca_file"]).read_text() == ca


@pytest.mark.nightly
def test_dev_goes_on_while_any_node_lives(tmp_path: Path) -> None:
    """Dead nodes aren't restarted. When the last one dies, `dev` removes endpoints.json and exits with status 1."""
    region = DevRegion(tmp_path / "region", "--nodes", "2").start()
    try:
        first, second = region.nodes()
        region.kill_node(first.id)
        wait_for(lambda: "has exited with status -9" in region.says())
        assert second.is_running
        assert region.dev_endpoints_file.exists()
        region.kill_node(second.id)
        wait_for(lambda: not region.dev_endpoints_file.exists())
        wait_for(lambda: "all nodes have exited" in region.says())
    finally:
        region.stop()


@pytest.mark.nightly
async def test_two_regions_with_given_credentials_and_ports(tmp_path: Path) -> None:
    """Each region has nodes, keys and a CA of its own; one access key is the root of the account in both."""
    options = ("--regions", "us-east-1,eu-west-1", "--nodes", "1", "--account", "000000000007")
    credentials = (
        "--access-key-id",
        "AKIAKEYCLUSTERTESTS1",
        "--secret-access-key",
        "a secret of forty characters or fewer",
    )
    base = free_port(6)
    with dev_region(tmp_path / "region", *options, *credentials, "--port-base", str(base)) as region:
        content = region.read()
        assert sorted(content["regions"]) == ["eu-west-1", "us-east-1"]
        assert content["account"] == "000000000007"
        nodes = [node for name in content["regions"] for node in content["regions"][name]["nodes"]]
        assert {int(node[api].rpartition(":")[2]) for node in nodes for api in ("native", "aws")} <= set(
            range(base, base + 6)
        )
        assert len({node["pid"] for node in nodes}) == 1
        arns = []
        for name in content["regions"]:
            async with KeyClient.from_endpoints(region.endpoints_file, region=name) as client:
                arns.append((await client.create_key()).key_metadata.arn)
        assert sorted(arn.rsplit(":", 1)[0] for arn in map(str, arns)) == [
            "arn:aws:kms:eu-west-1:000000000007",
            "arn:aws:kms:us-east-1:000000000007",
        ]


def test_aws_tools_speak_tls(tmp_path: Path) -> None:
    """TLS verifies only with the region's CA. The option persists and can be turned off. MongoDB requires TLS."""
    for options, scheme in ((["--tls"], "https"), ([], "https"), (["--no-tls"], "http")):
        with dev_region(tmp_path / "region", "--nodes", "1", *options) as region:
            [node] = region.nodes()
            assert node.aws.startswith(f"{scheme}://127.0.0.1:")
            ca_file = region.read()["ca_file"]
            assert "Keys" in region.boto3(node, verify=ca_file).list_keys()
            if scheme == "https":
                with pytest.raises(SSLError):
                    region.boto3(node).list_keys()
            if not options:
                encrypt_for_mongodb(Callers(region))


def encrypt_for_mongodb(callers: Callers) -> None:
    """One role may create data keys, and the other may use them."""
    arn = callers.root.boto3().create_key()["KeyMetadata"]["Arn"]
    master_key = {"region": REGION, "key": arn, "endpoint": callers.endpoint.removeprefix("https://")}

    def settings(operation: str) -> dict[str, str]:
        """Returns provider settings for a role that may only call this operation."""
        role = callers.role(f"may-{operation}", allow(f"kms:{operation}", Resource=arn))
        names = {"accessKeyId": role.access_key_id, "secretAccessKey": role.secret_access_key}
        return {**names, "sessionToken": role.session_token}

    maker, user = settings("Encrypt"), settings("Decrypt")
    driver = MongoDriver(ssl.create_default_context(cafile=callers.ca_file))
    data_key = driver.make_data_key("aws", maker, master_key)
    driver.encrypt_and_decrypt("aws", user, data_key)
    with pytest.raises(MongoCryptError, match="not authorized to perform: kms:Encrypt"):
        driver.make_data_key("aws", user, master_key)
    with pytest.raises(MongoCryptError, match="AccessDeniedException"):
        driver.encrypt_and_decrypt("aws", maker, data_key)


@pytest.mark.cold_start
def test_one_node_is_one_process(tmp_path: Path) -> None:
    """`--nodes 1` has no children, logs to its directory, stops cleanly on SIGINT, and restarts."""
    for _ in range(2):
        region = DevRegion(tmp_path / "region", "--nodes", "1").start()
        (node,) = region.nodes()
        children = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text()
        assert children == ""
        node.signal(signal.SIGINT)
        wait_for(lambda node=node: not node.is_running)  # type: ignore[misc]  # mypy can't infer a lambda with a default.
        region.stop()
        assert "Traceback" not in region.says()
    log = (tmp_path / "region" / "dev.log").read_text()
    assert log.count("node has stopped") == 2


def test_a_test_region_restarts_although_its_metrics_port_was_taken(tmp_path: Path) -> None:
    region = DevRegion(tmp_path / "region", "--nodes", "1").start()
    region.stop()
    (node,) = json.loads((region.folder / "dev.json").read_text())["regions"][REGION]
    with socket.create_server(("127.0.0.1", node["metrics_port"])):
        try:
            assert len(region.start().nodes()) == 1
        finally:
            region.stop()


def test_a_taken_port_is_named(tmp_path: Path) -> None:
    """A directory keeps its ports. If one is in use, `dev` names it and starts nothing."""
    region = DevRegion(tmp_path / "region", "--nodes", "1").start()
    (node,) = region.nodes()
    region.stop()
    port = int(node.native.rpartition(":")[2])
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", port))
        other.listen()
        done = run_dev(tmp_path / "region")
        assert done.returncode == 1
        assert done.stderr.startswith(f"keycluster: port {port} of node n1 in us-east-1 is taken")
        based = run_dev(tmp_path / "other", "--port-base", str(port))
        assert based.returncode == 1
        assert f"listens on port {port}" in based.stderr
        # The directory doesn't record ports that are unavailable.
        assert not (tmp_path / "other" / "dev.json").exists()


def test_a_folder_that_cannot_be_is_named(tmp_path: Path) -> None:
    """Covers a file in place of the directory, and another program's dev.json."""
    (tmp_path / "file").write_text("")
    done = run_dev(tmp_path / "file")
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    (tmp_path / "other").mkdir()
    for content in (b"{}", b'{"account": "\xb4"}'):
        (tmp_path / "other" / "dev.json").write_bytes(content)
        done = run_dev(tmp_path / "other")
        assert "is damaged, or not from `keycluster dev`" in done.stderr


@pytest.mark.parametrize("after_s", [0.6, 1.1, 1.7, 2.4] if FULL else [1.1])
@pytest.mark.nightly
def test_a_first_start_that_was_killed_goes_on(tmp_path: Path, after_s: float) -> None:
    """After SIGKILL at any point of founding and joining, the same command completes the region."""
    region = DevRegion(tmp_path / "region", "--nodes", "2")
    first = subprocess.Popen(
        [sys.executable, "-m", "keycluster", "dev", "--dir", str(region.folder), "--nodes", "2"],
        stdout=subprocess.DEVNULL,
    )
    time.sleep(after_s)  # The timing of the kill is the test's parameter.
    first.kill()
    first.wait()
    try:
        assert len(region.start().nodes()) == 2
    finally:
        region.stop()


@pytest.mark.nightly
def test_a_removed_node_stays_away(tmp_path: Path) -> None:
    """After a node is removed, the region restarts from its directory without that node."""
    with dev_region(tmp_path / "region", "--nodes", "2") as region:
        done = subprocess.run(
            [sys.executable, "-m", "keycluster", "node", "remove", "n2", "--endpoints", str(region.endpoints_file)],
            capture_output=True,
            text=True,
            timeout=WAIT_S_MAX,
            check=False,
        )
        assert done.returncode == 0, done.stderr
    with dev_region(tmp_path / "region") as region:
        assert [node.id for node in region.nodes()] == ["n1"]
        assert "n2 was removed from the region" in region.says()
