"""An HSM node's monitoring port, over real sockets."""

import ssl
import time
from dataclasses import replace
from http.client import HTTPConnection, HTTPSConnection

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from keycluster.cli.common.output import CommandFailed
from keycluster.cli.region import ready_command
from keycluster.cli.region.config_check import check_config
from keycluster.cluster.wire.hsm import HsmRefusal, KeyMade, MakeKey
from keycluster.cluster.wire.hsm_officer import RecordCertificate
from keycluster.node.common.identity.pki import new_private_key, public_key_of_private
from keycluster.node.common.settings.listeners import MetricsConfig
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.hsm.config import parse_hsm_config, write_hsm_config
from keycluster.node.hsm.monitoring.catalogue import HSM_METRICS
from keycluster.node.hsm.state.certificates import issue
from keycluster.node.hsm.token.interface import TokenFailed
from keycluster.officer.backup_client import fetch_backup
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import rotate, set_recovery_key
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.ports import free_address

KEY = bytes(range(16))


@pytest.fixture(autouse=True)
def _uncached(monkeypatch):
    monkeypatch.setattr("keycluster.node.common.monitoring.listener.KEPT_S", -1)


async def get(cluster, place, path):
    def request():
        config = cluster.configs[place].metrics
        if config.tls:
            context = ssl.create_default_context(cadata=cluster.tenant_ca)
            connection = HTTPSConnection(config.listen, timeout=20, context=context)
        else:
            connection = HTTPConnection(config.listen, timeout=20)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    return await trio.to_thread.run_sync(request)


async def scrape(cluster, place):
    _, text = await get(cluster, place, "/metrics")
    assert KEY.hex() not in text
    assert "kmsuser" not in text
    return {
        " ".join([sample.name.removeprefix("keycluster_hsm_"), *sample.labels.values()]).strip(): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


async def add_members(cluster):
    for az in "ab":
        await cluster.add(az, metrics=MetricsConfig(free_address(), tls=az == "b"))
    await cluster.until_all_serve()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_polls")
async def test_a_clients_remaining_time_ends_at_the_renewal_deadline(tmp_path):
    async with hsm_cluster(tmp_path, azs=()) as cluster:
        await add_members(cluster)
        entropy, metric = cluster.environment.entropy, "certificate_remaining_seconds kmip_client"
        key = public_key_of_private(new_private_key(entropy))
        certificate = issue(cluster.tenant, "kmip/db", key, issued_s=int(time.time()), entropy=entropy)
        await cluster.officer.update(RecordCertificate(certificate.der))
        assert (await scrape(cluster, 0))[metric] > 3_000 * 86_400
        await rotate(cluster, renewal_s=86_400)
        assert 80_000 < (await scrape(cluster, 0))[metric] <= 86_400


@pytest.mark.slow
@pytest.mark.usefixtures("quick_polls")
async def test_metrics_follow_the_loss_and_return_of_an_az(tmp_path):
    async with hsm_cluster(tmp_path, azs=()) as cluster:
        await add_members(cluster)
        _, text = await get(cluster, 1, "/metrics")
        assert all(f"# HELP {metric.name} " in text for metric in HSM_METRICS)
        values = await scrape(cluster, 0)
        assert (values["ready"], values["azs_reachable"], values["member_reachable hsm-b"]) == (1, 2, 1)
        assert values["certificate_remaining_seconds member"] > 86_400

        await cluster.stop(1)
        async with cluster.link(0) as link:
            with pytest.raises(HsmRefusal):
                await link.ask(MakeKey(KEY), KeyMade)
        await cluster.until(lambda: not cluster.running[0].others.reached)
        values = await scrape(cluster, 0)
        assert (values["ready"], values["azs_reachable"], values["member_reachable hsm-b"]) == (1, 1, 0)
        assert (values["keys_in_one_az"], values["requests_total MakeKey TooFewCopies"]) == (1, 1)
        assert (values["objects key_store_keys"], values["objects service_users"]) == (1, 1)

        await cluster.start(1)
        await cluster.until(lambda: all(len(key.azs) == 2 for key in cluster.running[0].sharing.store.keys.values()))
        assert (await scrape(cluster, 0))["keys_in_one_az"] == 0


@pytest.mark.slow
@pytest.mark.usefixtures("quick_polls")
async def test_a_member_whose_token_takes_no_keys_is_reachable_but_behind(tmp_path, monkeypatch):
    async def fail(*_):
        raise TokenFailed("the device is full")

    async with hsm_cluster(tmp_path, azs=()) as cluster:
        await add_members(cluster)
        node = cluster.running[1]
        monkeypatch.setattr(node.token, "take_key", fail)
        async with cluster.link(0) as link:
            with pytest.raises(HsmRefusal):
                await link.ask(MakeKey(KEY), KeyMade)
        await cluster.until(lambda: trio.current_time() - node.others.synced_at["hsm-a"] > 0.3)
        values = await scrape(cluster, 1)
        assert (values["keys_missing"], values["member_reachable hsm-a"]) == (1, 1)
        assert values["member_unsynced_seconds hsm-a"] > 0.3


@pytest.mark.slow
async def test_ready_names_each_reason_while_health_succeeds(tmp_path, monkeypatch):
    async with hsm_cluster(tmp_path, azs=()) as cluster:
        await add_members(cluster)
        node, path = cluster.running[1], tmp_path / "b.toml"
        path.write_text(write_hsm_config(cluster.configs[1]))

        async def ready():
            await trio.to_thread.run_sync(ready_command._check_configured, path)

        await ready()
        node.log.trouble = "/var/lib/hsm: no space"
        assert await get(cluster, 1, "/ready") == (503, "not ready: the log can't be written\n")
        failing = replace(await node.token.status(), trouble="CKR_DEVICE_REMOVED")

        async def status():
            return failing

        monkeypatch.setattr(node.token, "status", status)
        with pytest.raises(CommandFailed, match="the token is failing"):
            await ready()
        values = await scrape(cluster, 1)
        assert (values["ready"], values["token_failing"], values["log_failing"]) == (0, 1, 1)

        await cluster.stop(0)
        await cluster.stop(1)
        await cluster.start(1)
        with pytest.raises(CommandFailed, match="no other member has responded"):
            await ready()
        assert await get(cluster, 1, "/health") == (200, "alive\n")


@pytest.mark.slow
async def test_every_member_reports_the_last_backup(tmp_path):
    async with hsm_cluster(tmp_path, azs=()) as cluster:
        await add_members(cluster)
        async with cluster.link(0) as link:
            await link.ask(MakeKey(bytes(16)), KeyMade)
        values = await scrape(cluster, 1)
        assert (values["recovery_key"], values["keys_without_backup"]) == (0, 1)
        await set_recovery_key(cluster.officer, cluster)
        values = await scrape(cluster, 1)
        assert (values["recovery_key"], values.get("backup_age_seconds")) == (1, None)
        await fetch_backup(cluster.officer)
        for place in cluster.running:
            assert 0 <= (await scrape(cluster, place))["backup_age_seconds"] < 3_600


def test_the_port_is_opt_in_and_needs_tls_beyond_loopback(tmp_path):
    def parse(extra):
        return parse_hsm_config((CONFIG.format(name="a", address="127.0.0.1:7400") + extra).encode(), folder=tmp_path)

    assert parse("").metrics is None
    assert "metrics" not in write_hsm_config(parse(""))  # Release 0.2.0 must be able to read it.
    config = parse("[metrics]\n")
    assert config.metrics == MetricsConfig("127.0.0.1:7901")
    assert parse_hsm_config(write_hsm_config(config).encode(), folder=tmp_path) == config
    with pytest.raises(ConfigError, match=r"metrics\.listen: must be a loopback address unless TLS"):
        parse('[metrics]\nlisten = "10.0.0.1:7901"\n')


def test_config_check_finds_a_port_that_the_link_uses(tmp_path):
    address, path = free_address(), tmp_path / "a.toml"
    path.write_text(CONFIG.format(name="a", address=address) + f'[metrics]\nlisten = "{address}"\n')
    errors = [finding.text for finding in check_config(path) if finding.is_error]
    assert errors == [f"link.listen and metrics.listen are the same address: {address}"]
