"""Unmodified boto3 loses no call behind HAProxy, or with DNS round robin. `-s` prints the figures."""

import itertools
import json
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import boto3
import pytest
from botocore.exceptions import BotoCoreError, ClientError

from keycluster.console.settings import OidcSettings
from keycluster.node.kms.config import BalancingConfig, load_config
from tests.support.console.provider import CLIENT_ID, running_provider, trusting_role
from tests.support.console.site import console_site
from tests.support.ports import free_port
from tests.support.programs import program
from tests.support.region.balancing import config_file, reconfigure, sources_of, stopped_region, wait_until_ready
from tests.support.region.dev_region import REGION, DevRegion, NodeRun
from tests.support.token_issuer import key_set
from tests.support.waiting import wait_for

PROXY = "127.0.0.2"
THREADS = 8
NGINX_STREAM = "/usr/lib/nginx/modules/ngx_stream_module.so"  # Debian: libnginx-mod-stream.

pytestmark = [pytest.mark.timeout(400), pytest.mark.product_timing]


@dataclass
class Phase:
    seconds: list[float] = field(default_factory=list)
    retries: list[int] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


class Load:
    """Threads that encrypt and decrypt, and one that also creates keys. Calls are counted by the phase they end in."""

    def __init__(self, kms) -> None:
        self.phases = {"steady": Phase()}
        self.created = [kms.create_key()["KeyMetadata"]["KeyId"]]
        self.stop = threading.Event()
        self._phase = self.phases["steady"]
        self._kms = kms

    def begin(self, name: str) -> None:
        self.wait_for_calls()
        self._phase = self.phases[name] = Phase()

    def wait_for_calls(self) -> None:
        done = len(self._phase.seconds)
        wait_for(lambda: len(self._phase.seconds) > done + 300)

    def run(self, writes: bool) -> None:
        while not self.stop.is_set():
            try:
                blob = self._call(self._kms.encrypt, KeyId=self.created[0], Plaintext=b"x")["CiphertextBlob"]
                assert self._call(self._kms.decrypt, CiphertextBlob=blob)["Plaintext"] == b"x"
                if writes:
                    self.created.append(self._call(self._kms.create_key)["KeyMetadata"]["KeyId"])
            except (BotoCoreError, ClientError) as error:
                self._phase.failures.append(str(error))

    def _call(self, operation, **arguments):
        began = time.monotonic()
        response = operation(**arguments)
        self._phase.seconds.append(time.monotonic() - began)
        self._phase.retries.append(response["ResponseMetadata"]["RetryAttempts"])
        return response


@pytest.fixture
def region(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DevRegion]:
    for name in ("AWS_MAX_ATTEMPTS", "AWS_RETRY_MODE", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "no-config"))
    monkeypatch.setenv("no_proxy", "*")
    with stopped_region(tmp_path / "region") as region:
        yield region


def start_nodes(region: DevRegion) -> dict[str, NodeRun]:
    runs = {node.id: region.restart_node(node.id) for node in region.nodes()}
    for name in runs:
        wait_until_ready(region, name)
    return runs


@contextmanager
def haproxy(region: DevRegion, directory: Path) -> Iterator[str]:
    """Runs the printed configuration. It connects to the nodes from `PROXY`."""
    port = free_port()
    region.operate("region", "address", "set", f"https://localhost:{port}")
    printed = region.operate("config", "haproxy", "--user", "", "--bind", f"127.0.0.1:{port}").stdout
    text = printed.replace("default-server ", f"default-server source {PROXY} ")
    (directory / "haproxy.cfg").write_text(text)
    command = [program("haproxy"), "-db", "-f", directory / "haproxy.cfg"]
    with (directory / "haproxy.log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log, env={}) as run:
        try:
            wait_for(lambda: run.poll() is not None or listens(port))
            assert run.poll() is None, (directory / "haproxy.log").read_text()
            yield f"https://localhost:{port}"
        finally:
            run.terminate()


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def kill_and_restart_under_load(region: DevRegion, runs: dict[str, NodeRun], url: str, capsys) -> None:
    keys = region.read()
    session = boto3.Session(keys["access_key_id"], keys["secret_access_key"], region_name=REGION)
    kms = session.client("kms", endpoint_url=url, verify=keys["ca_file"])
    load = Load(kms)
    with ThreadPoolExecutor(THREADS) as threads:
        running = [threads.submit(load.run, writes=number == 0) for number in range(THREADS)]
        try:
            leader = leader_of(region)
            load.begin("the leader is killed")
            region.kill_node(leader)
            load.wait_for_calls()
            runs[leader] = region.restart_node(leader)
            wait_until_ready(region, leader)
            load.begin("rolling restart")
            for name, run in runs.items():
                run.end(signal.SIGTERM)
                assert run.process.returncode == 0
                region.restart_node(name)
                wait_until_ready(region, name)
            load.wait_for_calls()
        finally:
            load.stop.set()
    for thread in running:
        thread.result()
    with capsys.disabled():
        for name, phase in load.phases.items():
            print(
                f"\n{name}: {len(phase.seconds)} calls, {len(phase.failures)} failed, "
                f"{sum(map(bool, phase.retries))} retried, slowest {max(phase.seconds):.2f} s",
                end="",
            )
    assert [failure for phase in load.phases.values() for failure in phase.failures] == []
    listed = [key["KeyId"] for page in kms.get_paginator("list_keys").paginate() for key in page["Keys"]]
    assert sorted(listed) == sorted(load.created)  # No retry created a second key.


def leader_of(region: DevRegion) -> str:
    return json.loads(region.operate("status", "--json").stdout)["regions"][REGION]["leader"]


def test_no_call_fails_behind_haproxy(region: DevRegion, tmp_path: Path, capsys) -> None:
    for node in region.nodes():
        metrics = replace(load_config(config_file(region, node.id)).metrics, tls=True)
        balancing = BalancingConfig(proxies=(PROXY,), drain_seconds=5)
        reconfigure(region, node.id, balancing=balancing, metrics=metrics, processes=2)
    runs = start_nodes(region)
    with haproxy(region, tmp_path) as url:
        kill_and_restart_under_load(region, runs, url, capsys)
    log = (tmp_path / "haproxy.log").read_text()
    assert all(f"nodes/{server} is DOWN, reason: Layer7 wrong status, code: 503" in log for server in runs), log
    region.stop()
    assert sources_of(region, "Encrypt") == {"127.0.0.1"}


def test_no_call_fails_with_dns_round_robin(region: DevRegion, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    """Only the resolver is replaced: it gives the name one record for each node, in rotating order."""
    port, hosts, resolve = free_port(), ["127.0.0.11", "127.0.0.12", "127.0.0.13"], socket.getaddrinfo
    for host, node in zip(hosts, region.nodes(), strict=True):
        aws = replace(load_config(config_file(region, node.id)).aws, listen=f"{host}:{port}")
        reconfigure(region, node.id, aws=aws, balancing=BalancingConfig(names=("kms.test",), drain_seconds=1))
    turns = itertools.count()

    def round_robin(host, *arguments, **named):
        first = next(turns) % len(hosts)
        records = hosts[first:] + hosts[:first] if host == "kms.test" else [host]
        return [found for record in records for found in resolve(record, *arguments, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", round_robin)
    kill_and_restart_under_load(region, start_nodes(region), f"https://kms.test:{port}", capsys)


def test_nginx_passes_the_clients_address_on(region: DevRegion, tmp_path: Path) -> None:
    for node in region.nodes():
        reconfigure(region, node.id, balancing=BalancingConfig(names=("localhost",), proxies=(PROXY,)))
    runs, port, keys = start_nodes(region), free_port(), region.read()
    servers = "".join(f"server {node.aws.removeprefix('https://')};" for node in region.nodes())
    (tmp_path / "nginx.conf").write_text(
        f"load_module {NGINX_STREAM}; daemon off; master_process off; pid {tmp_path}/pid; events {{}} stream {{"
        f"upstream nodes {{{servers}}} server {{listen 127.0.0.1:{port}; proxy_pass nodes; proxy_bind {PROXY};"
        "proxy_protocol on;}}"
    )
    with subprocess.Popen([program("nginx"), "-e", "stderr", "-c", tmp_path / "nginx.conf"]) as nginx:
        try:
            wait_for(lambda: nginx.poll() is not None or listens(port))
            session = boto3.Session(keys["access_key_id"], keys["secret_access_key"], region_name=REGION)
            session.client("kms", endpoint_url=f"https://localhost:{port}", verify=keys["ca_file"]).create_key()
        finally:
            nginx.terminate()
    for run in runs.values():
        run.end(signal.SIGTERM)
    assert sources_of(region, "CreateKey") == {"127.0.0.1"}


def test_single_sign_on_works_on_the_machine_of_the_proxy(region: DevRegion, tmp_path: Path) -> None:
    for node in region.nodes():
        reconfigure(region, node.id, balancing=BalancingConfig(proxies=("127.0.0.1", PROXY)))
    start_nodes(region)
    with running_provider() as provider, console_site(region) as site:
        role = trusting_role(site.operator, provider.url, key_set(provider.signer), "officer")
        (tmp_path / "provider.pem").write_text(provider.ca_pem)
        oidc = OidcSettings(provider.url, CLIENT_ID, (role,), ca_file=tmp_path / "provider.pem")
        with console_site(region, oidc=oidc) as sso:
            assert "keycluster region address set" in sso.browser().get("/login/oidc").text
        with haproxy(region, tmp_path), console_site(region, oidc=oidc) as sso:
            arrived = sso.browser().get("/login/oidc", next="/overview/account")
            assert "assumed-role/officer" in arrived.follow("Continue").text
