"""A real node with two processes: its certificates, its clients' addresses, and its shutdown."""

import json
import os
import signal
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPSConnection
from urllib.request import urlopen

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from keycluster.node.common.settings.addresses import split_address
from keycluster.node.kms.config import BalancingConfig
from tests.support.node.common.system.operator_certificates import CompanyCa
from tests.support.node.common.system.proxy_headers import proxy_header
from tests.support.region.balancing import (
    config_file,
    is_ready,
    reconfigure,
    sources_of,
    stopped_region,
    wait_until_ready,
)
from tests.support.region.dev_region import REGION, DevRegion, NodeRun
from tests.support.waiting import wait_for

PROXY = "127.0.0.2"


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with stopped_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as region:
        yield region


class LoneNode:
    def __init__(self, region: DevRegion, connections: ExitStack) -> None:
        self.region = region
        [self.endpoint] = region.nodes()
        self.name = self.endpoint.id
        self.ca_file = region.read()["ca_file"]
        self._connections = connections

    def start(self, **settings) -> NodeRun:
        reconfigure(self.region, self.name, balancing=BalancingConfig(**settings), processes=2)
        run = self.region.run_node(self.name)
        wait_for(lambda: "node is up" in run.text)
        self.wait_for_both_processes()
        return run

    def wait_for_both_processes(self) -> None:
        wait_for(lambda: self.metric('request_servers{state="ready"}') == 2 and self.metric("lease") == 1)

    def metric(self, name: str) -> float | None:
        with urlopen(self.endpoint.metrics, timeout=10) as response:
            values = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
        return float(values[f"keycluster_{name}"]) if f"keycluster_{name}" in values else None

    def status(self) -> dict:
        return json.loads(self.region.operate("status", "--json").stdout)["regions"][REGION]["nodes"][0]

    def connect(self, name: str = "127.0.0.1", *, source: str = "127.0.0.1", header: bytes = b"") -> HTTPSConnection:
        """Opens a connection that stays open, so that the next one goes to the other process."""
        address = split_address(self.endpoint.aws.removeprefix("https://"))
        plain = self._connections.enter_context(socket.create_connection(address, 20, (source, 0)))
        plain.sendall(header)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.ca_file)
        connection = self._connections.enter_context(closing(HTTPSConnection(*address, context=context)))
        connection.sock, connection.auto_open = context.wrap_socket(plain, server_hostname=name), False
        return connection

    def certificates(self) -> set[bytes]:
        """The certificates that both processes present."""
        self._connections.close()
        return {self.connect("localhost").sock.getpeercert(binary_form=True) for _ in range(4)}

    def call(self, connection: HTTPSConnection, operation: str, **fields) -> tuple[int, dict]:
        headers = {"X-Amz-Target": f"TrentService.{operation}", "Content-Type": "application/x-amz-json-1.1"}
        request = AWSRequest("POST", f"{self.endpoint.aws}/", headers, json.dumps(fields))
        keys = self.region.read()
        SigV4Auth(Credentials(keys["access_key_id"], keys["secret_access_key"]), "kms", REGION).add_auth(request)
        connection.request("POST", "/", request.data, dict(request.headers))
        response = connection.getresponse()
        return response.status, json.loads(response.read())


@pytest.fixture
def node(stopped: DevRegion) -> Iterator[LoneNode]:
    with ExitStack() as connections:
        yield LoneNode(stopped, connections)
    stopped.stop()


@pytest.mark.nightly
def test_all_processes_follow_the_operators_certificate(node: LoneNode, tmp_path) -> None:
    ca = CompanyCa(tmp_path)
    node.ca_file = ca.root_file
    run = node.start(certificate=ca.paths)
    assert not is_ready(node.region, node.name)
    checked = node.region.command("config", "check", str(config_file(node.region, node.name)))
    assert f"error: aws.certificate: {ca.paths.certificate}: No such file" in checked.stdout

    first = ca.renew(days=(-1, 3))
    wait_until_ready(node.region, node.name)
    wait_for(lambda: presents(node, first))
    wait_for(lambda: 0 < (node.metric("aws_certificate_remaining_seconds") or 0) <= 3 * 86_400)

    ca.renew(days=(-9, -1))
    wait_for(lambda: "keeps its last usable certificate" in run.text)
    status = node.status()
    assert "expired at" in str(status["warnings"])
    os.kill(status["request_servers"][1]["pid"], signal.SIGKILL)
    wait_for(lambda: node.metric("request_server_restarts_total") == 1)
    node.wait_for_both_processes()
    assert node.certificates() == {first}

    second = ca.renew()
    wait_for(lambda: presents(node, second))
    assert node.call(node.connect("localhost"), "ListKeys")[0] == 200
    assert "certificate" not in str(node.status()["warnings"])


def presents(node: LoneNode, certificate: bytes) -> bool:
    try:
        return node.certificates() == {certificate}
    except ssl.SSLCertVerificationError:  # A process still presents the region's certificate.
        return False


def test_policies_and_the_trail_see_the_client_behind_a_proxy(node: LoneNode) -> None:
    run = node.start(proxies=(PROXY,), names=("*.kms.test",))
    everyone = {"Effect": "Allow", "Principal": {"AWS": node.region.read()["account"]}, "Action": "*", "Resource": "*"}
    outside = {"NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}}
    deny = everyone | {"Effect": "Deny", "Action": "kms:Encrypt", "Condition": outside}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [everyone | {"Action": "kms:*"}, deny]})
    direct = node.connect("a.kms.test")
    encrypt = {"KeyId": node.call(direct, "CreateKey", Policy=policy)[1]["KeyMetadata"]["Arn"], "Plaintext": "eA=="}
    expected = {"192.0.2.1": 200, "192.0.2.2": 200, "198.51.100.1": 400, "2001:db8::1": 400}
    for client, status in expected.items():
        assert node.call(node.connect(source=PROXY, header=proxy_header(client)), "Encrypt", **encrypt)[0] == status
    assert node.call(direct, "Encrypt", **encrypt)[0] == 400
    with pytest.raises((ConnectionError, ssl.SSLEOFError)):
        node.connect(header=proxy_header("192.0.2.3"))
    run.end(signal.SIGTERM)
    assert "not in aws.proxies" in run.text
    assert sources_of(node.region, "Encrypt") == {*expected, "127.0.0.1"}


def test_a_stopping_node_is_not_ready_but_serves_and_then_closes_its_connections(node: LoneNode) -> None:
    run = node.start(drain_seconds=3)
    with pytest.raises(ssl.SSLCertVerificationError):  # Any names from an earlier configuration are gone.
        node.connect("a.kms.test")
    connections = [node.connect() for _ in range(4)]
    run.process.send_signal(signal.SIGTERM)
    wait_for(lambda: not is_ready(node.region, node.name))
    connections.append(node.connect())
    while connections := [connection for connection in connections if connection.sock is not None]:
        for connection in connections:  # The client closes a connection when a response tells it to.
            assert node.call(connection, "ListKeys")[0] == 200
    with pytest.raises(ConnectionRefusedError):
        node.connect()
    assert run.process.wait(timeout=30) == 0
    refused = node.region.command("node", "ready", "--config", str(config_file(node.region, node.name)))
    assert (refused.returncode, "Connection refused" in refused.stderr) == (1, True)
