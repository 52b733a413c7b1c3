"""The region's public address and current nodes, in everything that commands hand out."""

import json
import socket
import ssl
import subprocess
from contextlib import suppress

import boto3
import pytest

from keycluster.cli.main import main
from keycluster.console.settings import read_regions
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.kms.config import BalancingConfig
from tests.support.node.common.system.operator_certificates import CompanyCa
from tests.support.region.balancing import reconfigure, stopped_region, wait_until_ready
from tests.support.region.dev_region import dev_region
from tests.support.region.prometheus import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def run(capsys):
    """Runs a command against a region, and returns its output and its warnings."""

    def run(region, *words, status=0, endpoints=None):
        capsys.readouterr()
        assert main([*map(str, words), "--endpoints", str(endpoints or region.endpoints_file)]) == status
        return capsys.readouterr()

    return run


def list_keys(variables):
    session = boto3.Session(variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"], None, "us-east-1")
    return session.client(
        "kms", endpoint_url=variables["AWS_ENDPOINT_URL"], verify=variables["AWS_CA_BUNDLE"]
    ).list_keys()


def is_certified(region, host):
    context = ssl.create_default_context(cafile=region.read()["ca_file"])
    address = split_address(region.nodes()[0].aws.removeprefix("https://"))
    with (
        suppress(ssl.SSLCertVerificationError),
        context.wrap_socket(socket.create_connection(address), server_hostname=host),
    ):
        return True
    return False


def test_clients_get_the_address_and_nodes_certify_it(tmp_path, run):
    with dev_region(tmp_path / "region", "--tls", "--nodes", "1") as region:
        earlier, port = tmp_path / "earlier.json", region.nodes()[0].aws.rpartition(":")[2]
        earlier.write_text(region.endpoints_file.read_text())
        assert not is_certified(region, "kms.example.net")
        assert "the region's CA" in run(region, "region", "address", "set", "https://KMS.example.net/").out
        wait_for(lambda: is_certified(region, "kms.example.net"))
        run(region, "region", "address", "set", url := f"https://localhost:{port}")
        wait_for(lambda: is_certified(region, "localhost") and not is_certified(region, "kms.example.net"))

        variables = json.loads(run(region, "env", "--json", endpoints=earlier).out)
        assert (variables["AWS_ENDPOINT_URL"], list_keys(variables)["Keys"]) == (url, [])
        assert url not in run(region, "env", "--node", region.nodes()[0].id).out
        for name in ("app.env", "app.json"):
            run(
                region,
                "access-key",
                "create",
                "--account",
                "111122223333",
                "--save",
                tmp_path / name,
                endpoints=earlier,
            )
            assert url in (tmp_path / name).read_text()

        run(region, "endpoints", "export", tmp_path / "console.json", endpoints=earlier)
        assert read_regions(tmp_path / "console.json")[0].aws_urls[0] == url
        assert "access_key" not in (tmp_path / "console.json").read_text()
        run(region, "endpoints", "export", tmp_path / "console.json")

        run(region, "region", "address", "set", url, "--system-cas")
        assert "system's CAs" in run(region, "region", "address", "set", url).out
        assert "region's CA" in run(region, "region", "address", "set", url, "--no-ca-file").out
        run(region, "region", "address", "set", url, "--system-cas")
        assert "AWS_CA_BUNDLE" not in json.loads(run(region, "env", "--json").out)
        assert "no public address" in run(region, "region", "address", "unset").out
        assert url not in run(region, "env").out
        (tmp_path / "bad.pem").write_text("no certificate")
        assert "X.509" in run(region, "region", "address", "set", url, "--ca-file", tmp_path / "bad.pem", status=1).err
    printed = run(region, "env", endpoints=tmp_path / "app.json")
    assert url in printed.out
    assert "may be outdated" in printed.err


def test_the_ca_that_is_handed_out_verifies_the_operators_certificate(tmp_path, run):
    company = CompanyCa(tmp_path)
    company.renew()
    with stopped_region(tmp_path / "region", "--nodes", "1") as region:
        [node] = region.nodes()
        reconfigure(region, node.id, balancing=BalancingConfig(company.paths))
        region.restart_node(node.id)
        wait_until_ready(region, node.id)
        assert "AWS_CA_BUNDLE" not in json.loads(run(region, "env", "--json").out)
        command = "region", "address", "set", f"https://localhost:{node.aws.rpartition(':')[2]}"
        assert "their system's CAs" in run(region, *command).out
        assert "has a private key" in run(region, *command, "--ca-file", company.paths.private_key, status=1).err
        run(region, *command, "--ca-file", company.root_file)
        assert list_keys(json.loads(run(region, "env", "--json").out))["Keys"] == []


@pytest.mark.nightly
def test_generated_configurations_have_the_current_nodes(tmp_path, run):
    with dev_region(tmp_path / "region", "--tls") as region:
        nodes, outdated = region.nodes(), tmp_path / "outdated.json"
        content = region.read()
        [entry] = content["regions"].values()
        entry["nodes"] = [entry["nodes"][0] | {"id": "removed", "aws": "https://127.0.0.1:1"}, entry["nodes"][1]]
        outdated.write_text(json.dumps(content))
        assert nodes[1].aws in run(region, "env", endpoints=outdated).out
        region.kill_node(nodes[2].id)
        printed = run(region, "config", "haproxy", endpoints=outdated)
        assert all(f"server {node.id} {node.aws.removeprefix('https://')} check" in printed.out for node in nodes)
        assert f"assuming that {nodes[2].id} has the settings of" in printed.err
        assert "user haproxy" in printed.out
        assert "list the proxies in [aws] proxies" in printed.err
        scrapes = run(region, "config", "prometheus", endpoints=outdated).out
        assert all(node.metrics.split("/")[2] in scrapes for node in nodes[:2])
        (tmp_path / "prometheus.yml").write_text(scrapes)
        subprocess.run([program("promtool"), "check", "config", tmp_path / "prometheus.yml"], check=True)
