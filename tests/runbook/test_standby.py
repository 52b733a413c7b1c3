"""The commands of docs/operate/sites.md, with real processes and 30 ms between the sites."""

import json
import os
import shutil
import time
import timeit
from pathlib import Path
from string import Template

import pytest

from keycluster import SyncKeyClient, errors
from keycluster.cli import main as cli_main
from tests.support.node.common.system.s3_server import CREDENTIALS, moto_server, without_proxies
from tests.support.region.standby_sites import ROUND_TRIP_S, StandbySites, applications
from tests.support.shown_output import check_shown_output
from tests.support.site.page import PAGES, blocks
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900), pytest.mark.product_timing]
BLOCKS = blocks("sh", PAGES["sites"])
MAIN, STANDBY = ("a1", "a2", "a3"), ("b1", "b2", "b3")
OUTAGE = {"ConnectionClosedError", "DeadlineExceeded", "NodesUnreachable"}
# boto3 reports its last attempt, which may reach a node that is running, but has no leader or no lease.
OUTAGE |= {"DependencyTimeoutException", "KeyUnavailableException", "KMSInternalException"}


def follow(sites, heading, number=0, *, on=None, main=MAIN, standby=STANDBY, status=0):
    """Runs a block of the page, standing in for systemd and for the operator's `yes`. Returns its output."""
    shown = ""
    script = Template(BLOCKS[heading][number]).substitute(MAIN=" ".join(main), STANDBY=" ".join(standby))
    for line in script.splitlines():
        began, output = time.monotonic(), ""
        match line.split():
            case ["systemctl", "start", "keycluster"]:
                sites.start(on)
            case ["systemctl", "stop", "keycluster"] | ["systemctl", "disable", "--now", "keycluster"]:
                sites.stop(on)
            case ["sudo", "-u", "keycluster", "keycluster", *words, "--config", "/etc/keycluster/node.toml"]:
                output = sites.run(*words, *sites.config(on), "--yes")
            case ["keycluster", *words]:
                output = sites.run(*words, status=status)
            case _:
                pytest.fail(line)
        print(f"$ {line}  [{time.monotonic() - began:.1f} s]\n{output}")
        shown += f"{output}\n"
    if status == 0:
        check_shown_output(PAGES["sites"], BLOCKS[heading][number], shown)
    return shown


def test_a_switchover_and_its_way_back_fail_no_call(tmp_path):
    with StandbySites(tmp_path, MAIN + STANDBY) as sites:
        sites.found(*MAIN, *STANDBY)
        with applications(sites) as running:
            follow(sites, "Check the standby")
            assert "voters: b1, b2, b3\nlearners: a1, a2, a3" in follow(sites, "Switch over")
            for name in MAIN:
                sites.stop(name)
            running.all_work()
            assert "nothing was changed: a1 is not checked" in sites.run("region", "switchover", *MAIN, status=1)
            sites.stop("b3")
            for name, role in {"b3": "voter", **dict.fromkeys(MAIN, "learner")}.items():
                sites.start(name)
                sites.until_serves(name, role)  # Its configuration has the other role.
            assert "voters: a1, a2, a3\nlearners: b1, b2, b3" in follow(sites, "Switch back")
            running.all_work()
    assert not running.failures


def test_a_learner_beside_the_voters_is_no_standby(tmp_path, capsys):
    with StandbySites(tmp_path, ("a1", "a-new")) as sites:
        sites.found("a1", "a-new")
        assert cli_main.main(["region", "check-standby", "a-new", "--endpoints", str(sites.endpoints)]) == 1
        assert "its AZ site-a has a voter" in capsys.readouterr().out


def test_latency_of_writes_with_and_without_the_standby(tmp_path):
    def measure(label):
        leader = admin.at(admin.node_status().leader)
        times = sorted(timeit.repeat(leader.create_key, number=1, repeat=100))
        print(f"{label}: fastest {times[0]:.3f} s, median {times[49]:.3f} s, 90th percentile {times[89]:.3f} s")
        return times[49]

    with StandbySites(tmp_path, (*MAIN, "b1")) as sites:
        sites.found(*MAIN, "b1")
        with sites.admin() as admin:
            assert measure("with the standby") > ROUND_TRIP_S
            sites.stop("b1")
            measure("without it")


def test_the_standby_replaces_a_lost_main_site_and_hands_back(tmp_path):
    standby, rebuilt = STANDBY[:2], [f"{name}-new" for name in MAIN]
    with StandbySites(tmp_path, (*MAIN, *standby, *rebuilt)) as sites:
        sites.found(*MAIN, *standby)
        with applications(sites) as running:
            follow(sites, "Check the standby", standby=standby)
            for name in MAIN:
                sites.kill(name)
            sites.until(lambda nodes: not nodes["b1"]["lease"])
            follow(sites, "Check the standby", standby=standby, status=1)
            sites.start("a1")  # Its power returns.
            follow(sites, "Fence the main site", on="a1")
            for name in standby:
                follow(sites, "Promote the standby", on=name)
            assert "the archive    has " in follow(sites, "Promote the standby", 1, on="b1")
            running.all_work()
            in_outage = running.failures.copy()
            sites.start("a2")  # It wasn't fenced.
            assert sites.end_of("a2") == 1
            assert "`region recover` dropped it" in sites.run("node", "run", *sites.config("a2"), status=1)
            sites.join(*rebuilt)
            assert "learners: b1\n" in follow(sites, "Return to the main site", main=rebuilt)
            running.all_work()
    assert running.failures == in_outage
    assert {error for _, error in in_outage} <= OUTAGE


def test_a_revocation_that_the_standby_missed_is_not_undone(tmp_path):
    with StandbySites(tmp_path, ("a1", "b1")) as sites:
        sites.found("a1", "b1")
        with sites.admin() as admin:
            key = admin.create_key().key_metadata.key_id
            blob = admin.encrypt(key_id=key, plaintext=b"x").ciphertext_blob
            reader = ("--account", "123456789012", "--scope", "read", "--save", "reader.json")
            sites.run("access-key", "create", *reader)
            checked = sites.run("region", "check-standby", "b1", "--json", "--endpoints", "reader.json")
            assert json.loads(checked)["Current"]
            for no_standby in ("a1", "unknown"):
                follow(sites, "Check the standby", standby=[no_standby], status=1)
            sites.kill("b1")
            admin.disable_key(key_id=key)
            index = admin.node_status().applied_index
            follow(sites, "Check the standby", standby=["b1"], status=1)
            wait_for(lambda: (admin.node_status().backups.archive.archived_index or 0) >= index)
            admin.deliver_audit_records()
        sites.kill("a1")
        recover = ("region", "recover", *sites.config("b1"), "--yes")
        assert "the archive has later writes" in sites.run(*recover, status=1)
        shown = sites.run(*recover, "--lose-later-writes")
        assert all(text in shown for text in ("newer entries", "applications are kept out"))
        assert "known missing  nothing" not in shown
        sites.run("access-key", "recover", *sites.config("b1"), "--save", "new.json")
        sites.start("b1")
        wait_for(lambda: "isn't ready for applications" in sites.run("key", "list", "--timeout", "5", status=1))
        replay = ("--trail", "a1/data/objects", "--replay", "--accept-unsigned", "--yes")
        sites.run("region", "confirm-restore", "--endpoints", "new.json", *replay)
        with sites.admin() as admin:
            with pytest.raises(errors.DisabledException):
                admin.decrypt(ciphertext_blob=blob)
            assert "has writes that this region lacks" in " ".join(admin.at("b1").node_status().warnings)


def test_a_survivor_warns_of_lost_writes_that_it_finds_only_later(tmp_path):
    with StandbySites(tmp_path, ("a1", "b1")) as sites:

        def write_at_the_old_site():
            with sites.admin() as admin:
                admin.create_key()
                index = admin.node_status().applied_index
                wait_for(lambda: (admin.node_status().backups.archive.archived_index or 0) >= index)
            sites.kill("a1")

        def acknowledge_at_the_survivor():
            sites.start("b1")
            with sites.admin() as admin:
                wait_for(lambda: "region lacks" in " ".join(admin.node_status().warnings))
                admin.acknowledge_fork()
                admin.node_status(self_test=True)
                wait_for(lambda: not admin.node_status().condition.is_testing)
                assert "region lacks" not in " ".join(admin.node_status().warnings)
            sites.stop("b1")

        sites.found("a1", "b1")
        sites.kill("b1")
        write_at_the_old_site()
        away = (tmp_path / "archive").rename(tmp_path / "away")
        recover = ("region", "recover", *sites.config("b1"), "--yes")
        assert "the archive may have later writes" in sites.run(*recover, status=1)
        assert "not checked" in sites.run(*recover, "--lose-later-writes")
        sites.run("access-key", "recover", *sites.config("b1"), "--save", "new.json")
        sites.start("b1")
        with SyncKeyClient.from_endpoints(tmp_path / "new.json", timeout=60) as operator:
            operator.confirm_restore(revocations_repeated=True)
        sites.stop("b1")
        shutil.copytree(away, tmp_path / "archive", dirs_exist_ok=True)
        acknowledge_at_the_survivor()
        sites.start("a1")
        write_at_the_old_site()
        acknowledge_at_the_survivor()


def test_a_rollback_is_not_confirmed_while_a_member_may_have_the_lost_writes(tmp_path):
    with StandbySites(tmp_path, ("a1", "b1")) as sites:
        sites.found("a1", "b1")
        sites.stop("b1")
        sites.stop("a1")
        old_disk = shutil.copytree(tmp_path / "a1", tmp_path / "snapshot", ignore=sockets_in)
        sites.start("a1")
        with sites.admin() as admin:
            admin.create_key()
            wait_for(lambda: admin.node_status().backups.exposure.keys == 0)
        sites.stop("a1")
        shutil.rmtree(tmp_path / "a1")
        old_disk.rename(tmp_path / "a1")
        sites.endpoints = tmp_path / "new.json"
        sites.run("access-key", "recover", *sites.config("a1"), "--save", "new.json")
        sites.start("a1")
        confirm = ("region", "confirm-restore", "--without-trail")
        assert "not known to have been rolled back: b1" in sites.run(*confirm, status=1)
        sites.run("node", "remove", "b1", "--yes")
        sites.run(*confirm)


def test_recover_reads_a_bucket_with_the_nodes_variables_and_goes_without_it_only_on_request(tmp_path, monkeypatch):
    without_proxies(monkeypatch)
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with StandbySites(tmp_path, ("a1", "b1")) as sites:
        with moto_server("archive") as address:
            variables = CREDENTIALS | {"AWS_ENDPOINT_URL_S3": address}
            for config in tmp_path.glob("*/node.toml"):
                config.write_text(config.read_text().replace(f"{tmp_path}/archive", "s3://archive/dc"))
                (file := config.with_name("environment")).touch(0o600)
                file.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
            sites.found("a1", "b1")
            sites.kill("b1")
            with sites.admin() as admin:
                admin.create_key()
                index = admin.node_status().applied_index
                wait_for(lambda: (admin.node_status().backups.archive.archived_index or 0) >= index)
            sites.kill("a1")
            shutil.copytree(tmp_path / "b1", tmp_path / "copy", ignore=sockets_in)
            recover = ("region", "recover", "--yes", "--lose-later-writes")
            report = json.loads(sites.run(*recover, *sites.config("copy"), "--json"))
            assert report["AwaitsConfirmation"]
            assert report["EntriesMissing"] == report["Archive"]["EntriesFurther"] > 0
        assert "the archive    not checked: s3://" in sites.run(*recover, *sites.config("b1"))


def sockets_in(directory, names):
    return [name for name in names if Path(directory, name).is_socket()]
