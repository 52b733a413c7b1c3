"""For every check of `keycluster doctor`: a real fault, its finding, the remedy, and no finding afterwards.

The faults that need many nodes are in integrations/test_doctor_faults.py.
"""

import errno
import json
import os
import shutil
import sys
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import cycle
from urllib.request import ProxyHandler, build_opener

import pytest
import trio

from keycluster.client.errors import DeadlineExceeded, KeyClientError
from keycluster.cluster import features
from keycluster.cluster.environment import Bucket
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.cluster.wire.errors import KmsError
from keycluster.health.catalogue import CHECKS
from keycluster.node.common.settings.addresses import split_address
from keycluster.node.common.settings.listeners import MetricsConfig
from keycluster.node.common.settings.seals import SealConfig, SealKind
from keycluster.node.common.system.environment import RealDisk, real_environment
from keycluster.node.kms import member
from keycluster.node.kms.audit import retention
from keycluster.node.kms.config import ArchiveConfig, AuditConfig, BalancingConfig, write_config
from keycluster.node.kms.serving.issuers import fetcher
from keycluster.node.kms.startup import program
from keycluster.node.kms.startup.program import LOAD_NODE
from keycluster.node.kms.upkeep.consensus import sync_times
from keycluster.node.kms.upkeep.membership import version_raiser
from keycluster.node.kms.upkeep.membership.restoring import restore_region
from tests.support.health.patient import SEAL_SCRIPT, Patient, WrongClock, patient_region
from tests.support.issuer_server import DOCUMENT, issuer_server, response
from tests.support.node.common.system.operator_certificates import CompanyCa
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, s3_client, without_proxies
from tests.support.node.kms.linked_regions import EAST, NEW_KEY, WEST, backup_of, running_region
from tests.support.node.kms.region_in_process import ACCOUNT, client_of, region_in_process
from tests.support.ports import free_address
from tests.support.shipped_monitoring import ROOT
from tests.support.token_issuer import TokenIssuer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def s3_address():
    with moto_server("trail", "archive") as address:
        yield address


@pytest.fixture
def s3(s3_address, monkeypatch):
    without_proxies(monkeypatch)
    for name, value in (CREDENTIALS | {"AWS_ENDPOINT_URL_S3": s3_address}).items():
        monkeypatch.setenv(name, value)
    return s3_client(s3_address)


@pytest.fixture
def unseal(tmp_path):
    """The program of a `command` seal."""
    (program := tmp_path / "unseal").write_text(SEAL_SCRIPT)
    program.chmod(0o700)
    return program


def with_tls(config):
    return replace(config, aws=replace(config.aws, tls=True))


def sealed_by(program, config):
    return replace(config, seal=SealConfig(SealKind.COMMAND, command=(str(program),)))


async def forwarder(nursery, *targets, turns=None):
    """Starts a round-robin load balancer, and returns its address. `turns` replaces the round robin."""
    turns = turns or cycle(targets)

    async def copy(source, sink, scope):
        with suppress(trio.BrokenResourceError):
            async for content in source:
                await sink.send_all(content)
        scope.cancel()

    async def forward(client):
        try:
            node = await trio.open_tcp_stream(*split_address(next(turns)))
        except OSError:
            return
        async with node, trio.open_nursery() as both:
            both.start_soon(copy, client, node, both.cancel_scope)
            both.start_soon(copy, node, client, both.cancel_scope)

    [listener] = await nursery.start(partial(trio.serve_tcp, forward, 0, host="127.0.0.1"))
    return f"127.0.0.1:{listener.socket.getsockname()[1]}"


def test_every_check_has_a_test():
    source = "".join(
        (ROOT / "tests" / name).read_text() for name in ("health/test_doctor.py", "integrations/test_doctor_faults.py")
    )
    assert [check.name for check in CHECKS if f"def test_{check.name.replace('-', '_')}(" not in source] == []


async def test_a_region_that_is_fit_for_production(tmp_path, s3, unseal, nursery):
    """Every check passes, also for a read-only key. Without a node, checks are no longer reported as passed."""

    def production(config):
        stores = {"audit": AuditConfig(Bucket("trail", "fit")), "archive": ArchiveConfig(Bucket("archive", "fit"))}
        return replace(with_tls(sealed_by(unseal, config)), **stores)

    async with patient_region(tmp_path, azs="abc", adjust=production) as patient:
        await patient.run(f"recovery-key create --shares 2/3 --shares-to {tmp_path}/shares")
        own, *others = (patient.region.config(f"n{number}").aws.advertised for number in range(3))
        await patient.run(f"region address set https://{own}")
        await patient.finds("address", "is the address of n0 alone")
        await patient.run(f"region address set https://{await forwarder(nursery, own, others[0])}")
        await patient.finds("address", "none of")
        await patient.run(f"region address set https://{await forwarder(nursery, own, *others)}")
        await patient.passes("backups")
        await patient.run(f"access-key create --account {ACCOUNT} --scope read --save {tmp_path}/read.json")
        patient.endpoints = tmp_path / "read.json"
        await patient.run("doctor")
        assert patient.output.endswith(f"us-east-1 is fit for production: {len(CHECKS)} checks passed\n")
        await patient.run("status")
        assert patient.errors == ""

        await patient.region.stop("n2")
        results = {name: check["result"] for name, check in (await patient.checks()).items()}
        assert {results[name] for name in ("restart", "theft", "backups", "trail", "clocks", "disks")} == {"unknown"}
        await patient.run("doctor", status=1)
        assert len(patient.output.splitlines()) <= 35, patient.output
        assert patient.output.count("doesn't respond") == 1


async def test_one_voter_with_everything_on_its_data_disk(tmp_path):
    """`status` warns too, and findings can be accepted one check at a time."""
    async with patient_region(tmp_path) as patient:
        failed = [name for name, check in (await patient.checks()).items() if check["result"] != "ok"]
        assert failed == ["zones", "theft", "backups", "trail", "address"]
        await patient.run("status")
        assert "isn't fit for production (checks: zones, theft, trail): run `keycluster doctor`" in patient.errors
        await patient.run("doctor", status=1)
        assert "$ keycluster recovery-key create" in patient.output
        await patient.run(f"doctor --ignore {' --ignore '.join(failed)}")
        assert "5 checks ignored" in patient.output
        await patient.run("doctor --ignore zone", status=2)
        await patient.run(f"access-key create --account {ACCOUNT} --save {tmp_path}/tenant.json")
        patient.endpoints = tmp_path / "tenant.json"
        await patient.run("doctor", status=2)
        assert "is refused" in patient.errors


async def test_restart(tmp_path, unseal):
    """A seal that has just failed is found, although the node's own test is due only in ten minutes."""
    async with patient_region(tmp_path, adjust=partial(sealed_by, unseal)) as patient:
        await patient.passes("restart")
        unseal.write_text("#!/bin/sh\nexit 3\n")
        assert (await patient.checks())["restart"]["result"] == "critical"
        unseal.write_text(SEAL_SCRIPT)
        assert (await patient.checks())["restart"]["result"] == "ok"

        file = patient.region.config_file("n0")
        file.write_text((good := file.read_text()).replace("[peer]", "[peer]\nlissten = 1"))
        assert "lissten" in (await patient.finds("restart", "wouldn't start again"))["problem"]
        file.write_text(good)
        await patient.passes("restart")


async def test_a_library_that_no_longer_loads(tmp_path):
    """All of the program's files are still there."""
    (library := tmp_path / "cryptography.py").write_text("raise ImportError('built for another Python')")
    async with patient_region(tmp_path) as patient:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(program, "LOAD_NODE", LOAD_NODE)
            patch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
            await patient.finds("restart", "built for another Python")
            library.unlink()
            await patient.passes("restart")


async def test_a_peer_port_that_only_keeps_its_open_connections(tmp_path, nursery):
    """Testing new connections doesn't disturb the open ones."""
    listen, closed = free_address(), free_address()
    target = [listen]
    relay = await forwarder(nursery, turns=iter(lambda: target[0], None))

    def behind_relay(config):
        peer = replace(config.peer, listen=listen, advertised=relay)
        return replace(config, peer=peer) if config.node == "n1" else config

    async with patient_region(tmp_path, azs="ab", adjust=behind_relay) as patient:
        await patient.passes("restart")
        target[0] = closed
        assert (await patient.finds("restart", "a new connection to n1 fails"))["nodes"] == ["n0"]
        await patient.passes("nodes")
        target[0] = listen
        await patient.passes("restart")


async def test_edits_that_parse_but_prevent_a_start(tmp_path):
    async with patient_region(tmp_path) as patient:
        file, config = patient.region.config_file("n0"), patient.region.config("n0")
        (tmp_path / "link").symlink_to(config.data)
        for changes, text in (
            ({"data": tmp_path / "dta"}, "`data` was edited"),
            ({"aws": replace(config.aws, listen=config.native.listen)}, "native.listen and aws.listen are the same"),
            ({"audit": AuditConfig(file / "trail")}, "can't write to"),
            ({"data": tmp_path / "link"}, None),
        ):
            file.write_text(write_config(replace(config, **changes)))
            findings = (await patient.checks())["restart"]["findings"]
            assert [text in finding["problem"] for finding in findings] == [True] * bool(text), changes


async def test_theft(tmp_path, unseal):
    async with patient_region(tmp_path) as patient:
        assert (await patient.finds("theft", "seal.key is on the data disk"))["nodes"] == ["n0"]
        (tmp_path / "add.toml").write_text(f'[seal]\nkind = "command"\ncommand = ["{unseal}"]\n')
        change = ["seal", "change", "--config", patient.region.config_file("n0"), "--add", tmp_path / "add.toml"]
        await trio.run_process([sys.executable, "-m", "keycluster", *change, "--remove", "key-file"])
        await patient.passes("theft")


async def test_exposure(tmp_path, monkeypatch):
    """A node was stolen under a release that couldn't record thefts, and the region is then upgraded."""
    before = features.THEFTS.since - 1
    for module in (member, version_raiser):
        monkeypatch.setattr(module, "OLDEST_SERVED", before)
    async with patient_region(tmp_path, azs="abc", adjust=partial(replace, hold_version=before)) as patient:
        await patient.region.stop("n2")
        await patient.run("node remove n2 --stolen")
        assert "keycluster theft status" in patient.output
        await patient.run("theft status", status=1)
        await patient.run("theft declare", status=1)
        assert "UnsupportedOperation" in patient.errors
        await patient.finds("exposure", "node n2 was stolen before region version 8")
        for name in ("n0", "n1"):
            await patient.restart(name, hold_version=None)
        await patient.passes("upgrade")

        await patient.run((await patient.finds("exposure", "node n2 was stolen"))["command"])
        await patient.run((await patient.finds("exposure", "1 lock-out"))["command"], status=1)
        await patient.run(f"theft lock-out --save {tmp_path}/new.json")
        patient.endpoints = tmp_path / "new.json"
        await patient.run("theft status --json", status=1)
        await patient.run(f"theft rotate --reviewed {json.loads(patient.output)['Theft']['Review']}")
        await patient.finds("exposure", "1 open item: 1 trail-review")
        await patient.run("theft accept trail-review")
        await patient.passes("exposure")


async def test_backups(tmp_path, s3):
    async with patient_region(tmp_path) as patient:
        finding = await patient.finds("backups", "no recovery key")
        await patient.run(f"{finding['command']} --shares 2/3 --shares-to {tmp_path}/shares")
        finding = await patient.finds("backups", "no verified backup")
        await patient.run(finding["command"].replace("FILE", f"{tmp_path}/first"))
        await patient.passes("backups")
        await patient.run("key create")
        await patient.finds("backups", "a restore would lose 1 key")
        await patient.restart("n0", archive=ArchiveConfig(tmp_path / "archive"))
        await patient.finds("backups", "a directory of the node's own machine")
        await patient.restart("n0", archive=ArchiveConfig(Bucket("archive", "backups")))
        await patient.passes("backups")


async def test_an_emptied_archive_is_found_before_its_check_is_due(tmp_path, s3):
    def empty():
        for found in s3.list_objects_v2(Bucket="archive", Prefix="emptied")["Contents"]:
            s3.delete_object(Bucket="archive", Key=found["Key"])

    archive = ArchiveConfig(Bucket("archive", "emptied"))
    async with patient_region(tmp_path, adjust=lambda config: replace(config, archive=archive)) as patient:
        await patient.run(f"recovery-key create --shares 2/3 --shares-to {tmp_path}/shares")
        await patient.passes("backups")
        await trio.sleep(1)  # The first scheduled check follows the snapshot.
        await trio.to_thread.run_sync(empty)
        findings = (await patient.checks())["backups"]["findings"]
        [repaired] = [finding for finding in findings if "the archive began again" in finding["problem"]]
        await patient.run(repaired["command"])
        await patient.passes("backups")


async def test_a_rolled_back_region_is_sent_to_its_archive(tmp_path):
    archive = ArchiveConfig(tmp_path / "archive")
    async with patient_region(tmp_path, adjust=lambda config: replace(config, archive=archive)) as patient:
        region, data = patient.region, patient.region.config("n0").data
        await patient.run(f"recovery-key create --shares 1/1 --shares-to {tmp_path}/shares")
        await patient.finds("backups", "own machine")
        await region.until(lambda: load_archive(region.node("n0").member.consensus.view).chain)
        await region.stop("n0")
        shutil.copytree(data, tmp_path / "old")
        await region.start("n0")
        await patient.run("key create")
        await patient.checks()  # The self-test archives a segment.
        await region.stop("n0")
        shutil.rmtree(data)
        (tmp_path / "old").rename(data)
        await region.start("n0")
        await region.all_serve()
        for command in ("doctor", "status"):
            await patient.run(command, status=1)
            assert "restore the archive" in patient.output
            assert "failback.md#after-a-rollback" in patient.output
            assert "majority-lost" not in patient.output


async def test_trail(tmp_path, s3):
    """A bucket that doesn't work is found before the node's first delivery is due."""
    async with patient_region(tmp_path) as patient:
        await patient.finds("trail", "stays on the node's machine")
        await patient.restart("n0", audit=AuditConfig(Bucket("later", "")))
        await patient.region.all_serve()
        findings = (await patient.checks())["trail"]["findings"]  # Another may give the time that is left.
        assert sum("NoSuchBucket" in finding["problem"] for finding in findings) == 1
        await trio.to_thread.run_sync(partial(s3.create_bucket, Bucket="later"))
        await patient.passes("trail")


async def test_a_filling_spool_is_forecast_and_a_full_one_is_critical(tmp_path):
    (tmp_path / "store").touch()
    audit = AuditConfig(tmp_path / "store", spool_bytes=1_000_000, deliver_seconds=1)
    async with (
        patient_region(tmp_path, adjust=lambda config: replace(config, audit=audit)) as patient,
        client_of(patient.region, "n0") as client,
    ):
        key = (await client.create_key()).key_metadata.key_id
        encrypt = partial(client.encrypt, key_id=key, plaintext=b"x", encryption_context={"pad": "x" * 8_000})
        await patient.finds("trail", "make n0 refuse calls in about")
        await patient.run("status")
        assert "make n0 refuse calls in about" in patient.errors
        with suppress(KmsError, KeyClientError):
            for _ in range(200):
                await encrypt(timeout=2)
        finding = await patient.finds("trail", f"account {ACCOUNT} has filled its share")
        assert finding["severity"] == "critical"
        await patient.run("status", status=1)
        assert f"account {ACCOUNT} has filled its share" in patient.output.splitlines()[0]


async def test_address(tmp_path):
    async with patient_region(tmp_path, adjust=with_tls) as patient:
        own, company = patient.region.config("n0").aws.advertised, CompanyCa(tmp_path)
        set_address = (await patient.finds("address", "no public address"))["command"].removesuffix("https://HOST")
        await patient.run(f"{set_address} https://{free_address()}")
        await patient.finds("address", "2 of 2 requests")
        await patient.run(f"{set_address} https://{own} --ca-file {company.root_file}")
        await patient.finds("address", "clients can't verify its certificate")
        async with running_region(tmp_path / "other", WEST) as other:
            await patient.run(f"{set_address} http://{other.config('n0').aws.advertised}")
            await patient.finds("address", "another region")
            await patient.finds("address", "has no TLS")
        await patient.run(f"{set_address} https://{own} --no-ca-file")
        await patient.passes("address")
        await patient.restart("n0", balancing=BalancingConfig(proxies=("127.0.0.1",)))
        await patient.finds("address", "disagree on PROXY")


async def test_clocks(tmp_path):
    """`/ready` names the clock too."""
    clock, metrics = WrongClock(), free_address()

    def ready():
        try:
            return build_opener(ProxyHandler({})).open(f"http://{metrics}/ready", timeout=10).read().decode()
        except OSError as response:
            with response:
                return response.read().decode()

    def monitored(config):
        return replace(config, metrics=MetricsConfig(metrics)) if config.node == "n2" else config

    environments = {"n2": replace(real_environment(), clock=clock)}
    async with patient_region(tmp_path, azs="abc", adjust=monitored, environments=environments) as patient:
        clock.offset_s = 7
        assert (await patient.finds("clocks", "off by +7 s"))["nodes"] == ["n2"]
        clock.offset_s = -120
        await patient.finds("clocks", "off by -120 s from cluster time, so this node is not serving")
        assert "not ready: its clock is off by -120 s" in await trio.to_thread.run_sync(ready)
        clock.offset_s = 0
        await patient.passes("clocks")


async def test_voters_that_are_all_equally_wrong(tmp_path):
    clock = WrongClock()
    clock.offset_s = 600
    async with patient_region(tmp_path, environments={"n0": replace(real_environment(), clock=clock)}) as patient:
        await patient.finds("clocks", "the machine that runs this command is off by -")


async def test_downtime_extends_retention_until_the_time_is_confirmed(tmp_path):
    clock = WrongClock()
    async with patient_region(tmp_path, environments={"n0": replace(real_environment(), clock=clock)}) as patient:
        await patient.passes("clocks")
        await patient.region.stop("n0")
        clock.offset_s = 180 * 86_400
        await patient.region.start("n0")
        finding = await patient.advises("clocks", "180.0 days longer than keep_days")
        await patient.run("status", status=None)
        assert "confirm-time" in patient.output + patient.errors
        await patient.run(finding["command"])
        assert "would age by 180.0 days" in patient.output
        await patient.run("region confirm-time")
        assert "keep_days" not in str(await patient.checks())


async def test_certificates(tmp_path):
    company = CompanyCa(tmp_path)
    company.renew(days=(-1, 3))

    def own_certificate(config):
        return replace(with_tls(config), balancing=BalancingConfig(certificate=company.paths))

    async with patient_region(tmp_path, adjust=own_certificate) as patient:
        await patient.finds("certificates", "the AWS API's certificate expires in 72 hours")
        company.renew()
        await patient.passes("certificates")


async def test_a_ca_file_that_the_next_replacement_would_cut_off(tmp_path, monkeypatch):
    monkeypatch.setattr("keycluster.node.kms.upkeep.rotation.description.FORMER_AUTHORITIES_MAX", 1)
    async with patient_region(tmp_path) as patient:
        await patient.run("region authority renew --new-keys")
        assert "cross-certificate" not in patient.errors
        finding = await patient.finds("certificates", "works only through cross-certificates")
        await patient.run(finding["command"])
        await patient.passes("certificates")
        await patient.run("region authority renew --new-keys")
        assert "drop the oldest cross-certificate" in patient.errors


class SmallDisk(RealDisk):
    free_bytes = 1 << 40

    def free(self, folder):
        return self.free_bytes

    def append(self, *arguments, **named):
        if not self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().append(*arguments, **named)

    async def run_append(self, *arguments, **named):
        await self.run(partial(self.append, *arguments, **named))


async def test_records_that_were_deleted_for_lack_of_space(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "EVERY_S", 0.1)
    disk = SmallDisk()
    disk.capacity = lambda folder: 1000
    async with patient_region(tmp_path, environments={"n0": replace(real_environment(), objects_disk=disk)}) as patient:
        disk.free_bytes = 1
        finding = await patient.finds("trail", "audit records were deleted up to")
        assert "Enlarge the disk" in finding["remedy"]


async def test_disks(tmp_path):
    """`status` names a full disk, and doesn't blame the access key."""
    disk = SmallDisk()
    environments = {"n0": replace(real_environment(), disk=disk, audit_disk=disk)}
    async with patient_region(tmp_path, environments=environments) as patient:
        disk.free_bytes = 1500 << 20
        await patient.finds("disks", "only 1,500 MiB left")
        disk.free_bytes = 100 << 20
        await patient.finds("disks", "writes that add data are rejected")
        await patient.run("status")
        assert patient.output.startswith("us-east-1 serves; n0 leads; disk nearly full on n0: writes that add")
        disk.free_bytes = 1 << 20
        await patient.finds("disks", "audit records is full")
        await patient.run("status", status=1)
        assert patient.output.startswith(
            "us-east-1 does not serve: n0: The disk for this node's audit records is full\n"
        )
        await patient.run("access-key list --timeout 3")  # Operators may use the disk's reserve.
        disk.free_bytes = 0
        await patient.finds("disks", "No space left on device")
        await patient.run("status", status=1)
        assert "No space left on device" in patient.output.splitlines()[0]
        await patient.run("access-key list --timeout 0.3", status=1)  # Only the status needs no audit record.
        disk.free_bytes = 1 << 40
        await patient.passes("disks")


async def test_slow_syncs_name_their_node(tmp_path, monkeypatch):
    monkeypatch.setattr(sync_times, "SAMPLES_MAX", sync_times.SAMPLES_MIN)
    async with patient_region(tmp_path) as patient, client_of(patient.region, "n0") as client:
        driver = patient.region.node("n0").member.driver
        write = driver._write
        monkeypatch.setattr(driver, "_write", lambda batch: (time.sleep(sync_times.SLOW_S), write(batch)))
        for _ in range(sync_times.SAMPLES_MIN):
            await client.create_key()
        assert (await patient.finds("disks", "the disk is slow"))["nodes"] == ["n0"]
        await patient.run("status", status=None)
        assert "n0: the disk is slow" in patient.errors
        monkeypatch.setattr(driver, "_write", write)
        for _ in range(sync_times.SAMPLES_MIN):
            await client.create_key()
        await patient.passes("disks")


async def test_a_login_without_a_durable_record_allows_only_the_status(tmp_path):
    """The same connection works once the record is written."""
    disk = SmallDisk()
    environments = {"n0": replace(real_environment(), audit_disk=disk)}
    async with patient_region(tmp_path, environments=environments) as patient:
        disk.free_bytes = 0
        async with client_of(patient.region, "n0") as client:
            await client.node_status()
            await patient.run("region address set https://unaudited.example --timeout 3", status=1)
            refusal = patient.errors
            disk.free_bytes = 1 << 40
            assert (await client.list_nodes()).public_address is None
        assert "No space left on device" in refusal


async def test_an_earlier_connection_writes_nothing_once_records_cant_be_written(tmp_path):
    disk = SmallDisk()
    environments = {"n0": replace(real_environment(), audit_disk=disk)}
    async with (
        patient_region(tmp_path, environments=environments) as patient,
        client_of(patient.region, "n0") as client,
    ):
        await client.list_nodes()
        disk.free_bytes = 0
        await patient.finds("disks", "No space left on device")
        with pytest.raises((KmsError, DeadlineExceeded), match="No space left on device"):  # A retry can time out.
            await client.set_public_address(url="https://unaudited.example", timeout=1)
        disk.free_bytes = 1 << 40
        assert (await client.list_nodes()).public_address is None


async def test_a_script_doesnt_remove_a_running_node_whose_spool_fails(tmp_path):
    disk = SmallDisk()
    environments = {"n2": replace(real_environment(), audit_disk=disk)}
    async with patient_region(tmp_path, azs="abc", environments=environments) as patient:
        disk.free_bytes = 0
        await patient.finds("disks", "No space left on device")
        await patient.run("node remove n2 --timeout 3", status=1)
        assert "accept the loss with --yes" in patient.errors
        disk.free_bytes = 1 << 40


async def test_upgrade(tmp_path):
    async with patient_region(tmp_path, adjust=lambda config: replace(config, hold_version=OLDEST_SERVED)) as patient:
        await patient.finds("upgrade", f"held in version {OLDEST_SERVED}")
        await patient.restart("n0", hold_version=None)
        await patient.passes("upgrade")


async def test_access(tmp_path, monkeypatch):
    for name in ("REFRESH_EVERY_S", "RETRY_EVERY_S", "PAUSE_S", "CHECK_EVERY_S"):
        monkeypatch.setattr(fetcher, name, 0.2)
    without_proxies(monkeypatch)
    with issuer_server(TokenIssuer()) as server:
        (tmp_path / "issuer.pem").write_text(server.ca_pem)
        async with patient_region(tmp_path) as patient:
            await patient.run(f"iam issuer register {server.url} --issuer-ca {tmp_path}/issuer.pem")
            server.responses[DOCUMENT] = response(status="500 Oops")
            await patient.run((await patient.finds("access", "can't be fetched"))["command"])
            server.describe()
            await patient.passes("access")


async def test_state(tmp_path):
    async with running_region(tmp_path / "lost", EAST) as lost, client_of(lost, "n0") as client:
        backup = await backup_of(client, tmp_path / "backup")
    async with region_in_process(tmp_path) as region:
        restore = partial(restore_region, account=ACCOUNT, access_key=NEW_KEY, environment=real_environment())
        await trio.to_thread.run_sync(restore, region.configure("m0"), backup)
        await region.start("m0")
        await region.all_serve()
        patient = Patient(region, tmp_path, NEW_KEY)
        await patient.finds("state", "keycluster region confirm-restore")
        await patient.run("status")
        assert "not ready for applications" in patient.output.splitlines()[0]
        await patient.run("region confirm-restore --without-trail")
        await patient.run("status")
        assert "not ready" not in patient.output
        await patient.finds("state", "keycluster region confirm-time")
        await patient.run("region confirm-time")
        await patient.passes("state")
