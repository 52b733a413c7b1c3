"""`hsm backup`, `hsm restore` and `hsm quorum`, with the mistakes that people make."""

import json
import re
import shutil
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from keycluster.cli.common.hsm_tenant import OfficerSession, note_in_journal
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.main import main
from keycluster.cluster.wire.hsm import HsmRefusal, KeyMade, MakeKey, Spread
from keycluster.cluster.wire.hsm_custody import RecoveryKeyFact, SetQuorum, SetRecoveryKey
from keycluster.cluster.wire.hsm_facts import FactKind
from keycluster.cluster.wire.hsm_officer import ChangeMember
from keycluster.node.common.hsm_protocol.facts import RecordRefused
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.tenant import KnownCluster, new_tenant, write_known, write_tenant
from keycluster.officer import OfficerFailed
from keycluster.officer.journal import Event, JournalEntry, append_entry, entry_for, read_journal
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import begin, quorum_of, require_two_of_three
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.node.hsm.rotations import (
    LATER,
    begin_at_a_member_that_is_cut_off,
    decrypts,
    make_key,
    partition,
    set_a_key_aside,
)
from tests.support.ports import free_address

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]

TENANT = "--tenant tenant --passphrase-file passphrase"


@pytest.fixture
def hsm(tmp_path, monkeypatch, capsys):
    """Runs `keycluster hsm …` in a thread, and returns all that was printed meanwhile."""
    monkeypatch.setattr("keycluster.cli.hsm.hsm_commands.hardened", lambda: None)
    monkeypatch.setattr("keycluster.cli.common.approval_files.POLL_S", 0.02)
    monkeypatch.chdir(tmp_path)
    write("passphrase", "a long passphrase\n")

    async def run(line, status=0):
        found = await trio.to_thread.run_sync(main, ["hsm", *line.split()])
        printed = "".join(capsys.readouterr())
        run.transcript += printed
        assert found == status, run.transcript
        return printed

    run.transcript = ""
    return run


def write(name, content):
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())


def read(name):
    return Path(name).read_bytes()


def files(pattern):
    return sorted(Path().glob(pattern))


def create_tenant_directory(cluster, name="tenant", tenant=None):
    disk, path, tenant = cluster.environment.disk, Path(name).absolute(), tenant or cluster.tenant
    write_tenant(path, tenant, b"a long passphrase", disk=disk, entropy=cluster.environment.entropy)
    write_known(path, KnownCluster(tenant.cluster_id, tuple(cluster.members)), disk=disk)


def test_parallel_commands_lose_no_journal_entry(tmp_path):
    environment, entries = real_environment(), [JournalEntry(0, Event.USER_DELETED, f"u{n}") for n in range(40)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda entry: note_in_journal(tmp_path, entry, environment), entries))
    assert {*read_journal(tmp_path, disk=environment.disk)} == {*entries}


async def test_a_command_does_not_overwrite_the_ca_of_a_rotation_that_began_meanwhile(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members", azs=("a",)) as cluster:
        create_tenant_directory(cluster)
    options = Namespace(tenant=Path("tenant"), passphrase_file=Path("passphrase"))
    first, second = OfficerSession(options), OfficerSession(options)
    first.save(replace(first.tenant, is_rotating=True))
    with pytest.raises(OfficerFailed, match="another command has changed"):
        second.save(second.tenant)
    assert OfficerSession(options).tenant.is_rotating


async def test_an_unfinished_rotation_loses_no_removal_and_no_ca_key(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members") as cluster:
        create_tenant_directory(cluster)
        await hsm(f"backup new-key --shares 1/1 --shares-to shares {TENANT}")
        await hsm(f"backup create one {TENANT}")
        saved = []
        await begin(cluster, save=saved.append)
        create_tenant_directory(cluster, "rotating")
        assert "nothing was removed" in await hsm(
            "remove hsm-b --forget --tenant rotating --passphrase-file passphrase", 1
        )
    create_tenant_directory(cluster, "interrupted", next(each for each in saved if each.proposed))
    before = read("interrupted/officer.sealed")
    write("new.toml", CONFIG.format(name="new", address=free_address()))
    words = "--shares-file shares/share-1.txt --tenant interrupted --passphrase-file passphrase"
    assert "before-restore keeps its key" in await hsm(f"restore one --config new.toml {words}")
    assert read("interrupted/officer.sealed.before-restore") == before


async def test_members_that_a_rotation_leaves_out_are_removed_before_it_can_take_effect(tmp_path, hsm):
    """Otherwise they could store the only copies of keys, until it does."""
    async with hsm_cluster(tmp_path / "members", azs="abc") as cluster:
        create_tenant_directory(cluster)
        line = f"rotate --remove hsm-c --backup one --shares 1/1 --shares-to shares {TENANT}"
        code = re.search(r"--confirm \w+", await hsm(line, 1))[0]

        async def fail(_records):
            raise RecordRefused("the test has stopped this member")

        cluster.running[0].sharing.adopt = fail
        await hsm(f"{line} {code}", 1)
        assert all("hsm-c" not in node.sharing.azs() for node in cluster.running.values())
        assert "a rotation was interrupted" in await hsm(f"status {TENANT}", 1)


async def test_removals_at_an_absent_member_do_not_hide_an_interrupted_rotation(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members") as cluster:
        saved, retired = [], cluster.officer
        await partition(cluster, [0], [1])
        await begin(cluster, save=saved.append)
        create_tenant_directory(cluster, "tenant", next(each for each in saved if each.proposed))
        async with retired.link(cluster.members[1]) as link:
            await link.ask(ChangeMember(retired._removal(cluster.members[0])), Spread)
        await cluster.stop(0)
        await hsm(f"status {TENANT}", 1)
        assert "NOT DURABLE" in await hsm(f"service-user delete kmsuser {TENANT}", 1)
        await cluster.start(0)
        assert "is running with a newer CA" in await hsm(f"remove hsm-a {TENANT}", 1)
        assert "stop hsm-b" in await hsm(f"rotate --backup one {TENANT}", 1)
        await cluster.stop(1)
        before = read("tenant/officer.sealed")
        assert "retired" not in await hsm(f"status {TENANT}", 1)
        assert read("tenant/officer.sealed") == before


async def test_a_coordinator_that_is_cut_off_does_not_take_the_officer_from_the_others(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members", azs="abc") as cluster:
        saved = []
        await begin_at_a_member_that_is_cut_off(cluster, save=saved.append)
        create_tenant_directory(cluster, "tenant", next(each for each in saved if each.proposed))
        await hsm(f"service-user delete kmsuser {TENANT}", 1)
        assert all(not cluster.running[place].users.status() for place in (1, 2))
        await hsm(f"remove hsm-a --force {TENANT}", 1)
        assert "hsm-a" not in cluster.running[1].sharing.azs()


async def test_an_interrupted_rotation_forgets_none_of_the_officers_removals(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members", azs="abc") as cluster:
        saved = []

        async def fail(_records):
            raise RecordRefused("the test has stopped this member")

        cluster.running[0].sharing.adopt = fail
        with pytest.raises(HsmRefusal):
            await begin(cluster, save=saved.append)
        create_tenant_directory(cluster, "tenant", saved[-1])
        await cluster.stop(0)
        await cluster.stop(2)
        await hsm(f"remove hsm-c --force {TENANT}", 1)
        await cluster.stop(1)
        await cluster.start(0)
        for _ in range(2):
            await hsm(f"status {TENANT}", 1)
        known = json.loads(read("tenant/members.json"))
        assert [[each["node"] for each in known[name]] for name in ("members", "unconfirmed")] == [
            ["hsm-a", "hsm-b"],
            ["hsm-c"],
        ]


async def test_backup_and_restore(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members", azs=("a",)) as cluster:
        create_tenant_directory(cluster)
        assert "backup new-key` creates one" in await hsm(f"backup create one {TENANT}", 1)
        await hsm(f"backup new-key --shares 2/2 --shares-to old {TENANT}")
        assert "recovery key already" in await hsm(f"backup new-key --shares-to shares {TENANT}", 1)
        await hsm(f"backup new-key --replace --shares 2/3 --shares-to shares {TENANT}")
        await hsm(f"backup create one {TENANT}")
        assert "last backup: 2" in await hsm(f"backup status {TENANT}")
        for name in ("one", "passphrase", "shares/share-1.txt", "tenant/journal.jsonl"):
            before = read(name)
            assert "exists" in await hsm(f"backup create {name} {TENANT}", 1)
            assert read(name) == before
        await hsm(f"service-user set kmsuser --password-file passphrase {TENANT}")
        write("new.toml", CONFIG.format(name="new", address=free_address()))
        one, two = "--shares-file shares/share-1.txt", "--shares-file shares/share-3.txt"
        assert "still running on hsm-a" in await hsm(f"restore one --config new.toml {one} {two} {TENANT}", 1)
    environment = cluster.environment
    create_tenant_directory(cluster, "other", new_tenant(entropy=environment.entropy, now=environment.clock.wall()))
    write("cut", read("one")[:-100])
    assert "its signature matches" in await hsm("backup verify one")
    assert "the shares decrypt it" in await hsm(f"backup verify one {one} {two}")
    for words, text in (
        (f"one {one} {TENANT}", "2 shares are needed, and there are 1"),
        (f"one {one} {one} {TENANT}", "already entered"),
        (f"one {one} --shares-file old/share-2.txt {TENANT}", "another recovery key"),
        (f"one --shares-file old/share-1.txt --shares-file old/share-2.txt {TENANT}", "the backup needs those of"),
        (f"cut {one} {two} {TENANT}", "truncated or damaged"),
        (f"passphrase {one} {two} {TENANT}", "not a backup of an HSM cluster"),
        (f"one {one} {two} --tenant other --passphrase-file passphrase", "but other is for cluster-"),
        (f"one {one} {two} --tenant lost --passphrase-file passphrase", "--new-tenant"),
    ):
        assert text in await hsm(f"restore --config new.toml {words}", 1)
        assert files("new") == files("new.key") == []
    assert "kmsuser is locked" in await hsm(f"restore one --config new.toml {one} {two} {TENANT}")
    write("again.toml", CONFIG.format(name="again", address=free_address()))
    await hsm(f"restore one --config again.toml {one} {two} --tenant lost --new-tenant --passphrase-file passphrase")
    assert read("lost/ca.pem") == read("tenant/ca.pem")
    assert [member["node"] for member in json.loads(read("lost/members.json"))["members"]] == ["again"]


async def test_a_restore_keeps_a_retired_recovery_key_and_removed_officers_retired(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members", azs=("a",)) as cluster:
        create_tenant_directory(cluster)
        await hsm(f"backup new-key --shares 1/1 --shares-to old {TENANT}")
        await require_two_of_three(cluster, has_unattended_backups=True)
        await hsm(f"backup create one {TENANT}")
    with_carol, without_carol = quorum_of(2, "alice", "carol", "dave"), quorum_of(2, "alice", "bob", "dave")
    key = SetRecoveryKey(cluster.tenant.signer.say(FactKind.RECOVERY_KEY, b"x", RecoveryKeyFact(*[b"new"] * 4, 1, 1)))
    write("new.toml", CONFIG.format(name="new", address=free_address()))
    restore = f"restore one --config new.toml --shares-file old/share-1.txt {TENANT}"
    for request in (key, SetQuorum(with_carol), SetQuorum(quorum_of(2, "alice", "dave"))):
        append_entry(Path("tenant"), entry_for(request, 0), disk=cluster.environment.disk)
    assert "fewer than 2 of its officers remain" in await hsm(restore, 1)
    append_entry(Path("tenant"), entry_for(SetQuorum(without_carol), 0), disk=cluster.environment.disk)
    printed = await hsm(restore)
    assert "stays retired" in printed
    assert [name in printed for name in ("alice", "bob", "carol", "dave")] == [True, True, False, False]


async def test_rotation_and_restores_around_it(tmp_path, hsm, monkeypatch):
    async with hsm_cluster(tmp_path / "members", azs="abc") as cluster:
        create_tenant_directory(cluster)
        await hsm(f"backup new-key --shares 1/1 --shares-to old {TENANT}")
        await hsm(f"backup create earlier {TENANT}")
        await hsm(f"kmip-cert issue db --out db {TENANT}")
        assert "hsm rotate" in await hsm(f"backup new-key --replace --shares 1/1 --shares-to unused {TENANT}")
        shutil.copytree("tenant", "copy")
        write("next", "another long passphrase\n")
        rotate = f"rotate --backup later --shares 1/1 --shares-to new --new-passphrase-file next {TENANT}"
        assert "no rotation to resume" in await hsm(f"rotate --resume {TENANT}", 1)
        assert "--backup FILE" in await hsm(f"rotate {TENANT}", 2)
        assert "exists" in await hsm(rotate.replace("later", "earlier"), 1)
        assert "hsm-x is not a member" in await hsm(f"{rotate} --remove hsm-x", 1)
        plan = await hsm(rotate, 1)
        assert all(text in plan for text in ("hsm-c in AZ c", "kmip/db", "nothing was rotated"))
        confirm = re.search(r"--confirm \w+", plan)[0]
        assert "doesn't match" in await hsm(f"{rotate} {confirm} --remove hsm-c", 1)
        assert (files("new"), read("tenant/ca.pem")) == ([], read("copy/ca.pem"))

        await cluster.stop(2)
        with monkeypatch.context() as patched:
            patched.setattr("keycluster.cli.hsm.rotate.write_backup_file", fail)
            await hsm(f"{rotate} {confirm}", 1)
        for flag in ("--remove hsm-c", "--renewal-days 0", "--shares-to elsewhere"):
            assert f"{flag.split()[0]} can't change rotation 1" in await hsm(f"{rotate} {confirm} {flag}", 1)
        printed = await hsm(f"{rotate} {confirm} --renewal-days 30", 1)
        assert all(text in printed for text in ("rotation 1 is complete", "hsm-c lacks", "kmip/db", "stay exposed"))
        assert "passphrase doesn't open" in await hsm(f"status {TENANT}", 1)
        assert "retired this tenant" in await hsm("service-user list --tenant copy --passphrase-file passphrase", 1)
        await cluster.start(2)
        await cluster.until_all_serve()
        current = "--tenant tenant --passphrase-file next"
        assert "rotate --resume" in await hsm(f"status {current}", 1)
        for flag in ("--remove hsm-c", "--backup another", "--new-passphrase-file next"):
            assert f"{flag.split()[0]} can't change rotation 1" in await hsm(f"rotate --resume {flag} {current}", 1)
        assert "need --resume" in await hsm(f"rotate --keep-keys hsm-c {current}", 2)
        assert "both kept" in await hsm(f"rotate --resume --keep-keys hsm-c --discard-keys hsm-c {current}", 2)
        assert "hsm-x is not a member" in await hsm(f"rotate --resume --keep-keys hsm-x {current}", 1)
        assert json.loads(await hsm(f"rotate --resume --discard-keys hsm-c --json {current}"))["Missing"] == []
        await hsm(f"status {current}")
        for name in "xyz":
            write(f"{name}.toml", CONFIG.format(name=name, address=free_address()))
        earlier, later = "earlier --shares-file old/share-1.txt", "later --shares-file new/share-1.txt"
        lost = "--tenant lost --new-tenant --passphrase-file next"
        assert "still running" in await hsm(f"restore {earlier} --config x.toml {lost}", 1)
    assert "--new-tenant" in await hsm(f"restore {later} --config x.toml --tenant copy --passphrase-file passphrase", 1)
    await hsm(f"restore {later} --config y.toml {lost}")
    assert read("lost/ca.pem") == read("tenant/ca.pem") != read("copy/ca.pem")
    assert "the later rotation stays in force" in await hsm(f"restore {earlier} --config z.toml {current}")


async def test_a_rotation_says_that_a_member_removed_during_it_may_have_the_new_keys(tmp_path, hsm, monkeypatch):
    async with hsm_cluster(tmp_path / "members", azs="abc") as cluster:
        create_tenant_directory(cluster)
        rotate = f"rotate --backup later --shares 1/1 --shares-to new {TENANT}"
        rotate += " " + re.search(r"--confirm \w+", await hsm(rotate, 1))[0]
        with monkeypatch.context() as patched:
            patched.setattr("keycluster.cli.hsm.rotate.write_backup_file", fail)
            await hsm(rotate, 1)
        assert "a rotation is unfinished" in await hsm(f"status {TENANT}", 1)
        assert "can't change rotation 1" in await hsm(f"{rotate} --remove hsm-C", 1)
        await hsm(f"remove hsm-c {TENANT}")
        printed = await hsm(rotate, 1)
        assert "hsm-c may have got the new masking keys" in printed
        assert "is complete" not in printed


@pytest.mark.parametrize("responds", [True, False])
async def test_a_rotation_stops_a_removed_member_that_is_cut_off_or_status_says_so(tmp_path, hsm, responds):
    async with hsm_cluster(tmp_path / "members", azs="abc") as cluster:
        create_tenant_directory(cluster)
        for place in (0, 1):
            await cluster.cut(place, 2)
        await cluster.until(lambda: all("hsm-c" not in node.others.reached for node in cluster.running.values()))
        if not responds:
            await cluster.stop(2)
        rotate = f"rotate --backup later --shares 1/1 --shares-to new --remove hsm-c {TENANT}"
        await hsm(rotate + " " + re.search(r"--confirm \w+", await hsm(rotate, 1))[0])
        if responds:
            assert not await cluster.running[2].token.masking_keys()
            await hsm(f"status {TENANT}")
        else:
            await cluster.start(2)
            assert "STILL HAS ITS KEYS" in await hsm(f"status {TENANT}", 1)


def fail(*_):
    raise CommandFailed("the test has interrupted this command")


async def test_officers_approve_through_files(tmp_path, hsm, monkeypatch):
    async def approved(line, *names, before=None):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hsm, f"{line} --approvals inbox {TENANT}")
            await cluster.until(lambda: files("inbox/*.request"))
            [request] = files("inbox/*.request")
            if before is not None:
                await before(request)
            for name in names:
                await hsm(f"quorum approve {request} --key-file {name}.key --passphrase-file passphrase --yes")

    async def make_mistakes(request):
        approve = f"quorum approve {request} --passphrase-file passphrase"
        assert "give --yes" in await hsm(f"{approve} --key-file alice.key", 2)
        assert "belongs to no officer" in await hsm(f"{approve} --key-file dave.key --yes", 1)
        assert "not a private key" in await hsm(f"{approve} --key-file alice.key.pub --yes", 1)
        assert "exists" in await hsm(f"{approve} --key-file alice.key --yes --out alice.key", 1)
        assert "is not an approval request" in await hsm("quorum approve passphrase --key-file alice.key", 1)
        await hsm(f"{approve} --key-file alice.key --yes --out kept")

    async with hsm_cluster(tmp_path / "members", azs=("a",)) as cluster:
        create_tenant_directory(cluster)
        for name in ("alice", "bob", "dave"):
            await hsm(f"quorum new-key {name}.key --passphrase-file passphrase")
        assert "exists" in await hsm("quorum new-key alice.key --passphrase-file passphrase", 1)
        change = "quorum set --officer alice=alice.key.pub --officer bob=bob.key.pub --threshold"
        assert "between 1 and" in await hsm(f"{change} 3 {TENANT}", 2)
        assert "not a P-256 public key" in await hsm(f"{change} 2 --officer dave=dave.key {TENANT}", 1)
        await approved(f"{change} 2", "alice", "bob", before=make_mistakes)
        assert files("inbox/*") == []
        assert "2 of alice, bob: run it with --approvals DIR" in await hsm(f"service-user delete kmsuser {TENANT}", 1)
        assert "--approvals DIR" in await hsm(f"kmip-cert issue db --out db {TENANT}", 1)
        assert "--approvals DIR" in await hsm(f"backup new-key --shares-to shares {TENANT}", 1)
        assert files("db") == files("shares") == []
        shutil.copy("kept", "inbox/replayed.approval")
        await approved("service-user delete kmsuser", "bob", "alice")
        assert "replayed.approval: the approval by alice is for another command" in hsm.transcript
        assert cluster.running[0].users.find("kmsuser") is None
        assert "alice, bob: delete the user" in await hsm(f"log {TENANT}")
        assert "must be 300 to 86,400 seconds" in await hsm(f"{change} 1 --valid-for 30 {TENANT}", 2)
        monkeypatch.setattr("keycluster.cli.common.officer_keys.APPROVAL_S_MIN", 1)
        monkeypatch.setattr("keycluster.node.hsm.custody.commands.APPROVAL_S_MIN", 1)
        await approved(f"{change} 1 --valid-for 1", "alice", "bob")
        assert "expired without approval by 1 of alice, bob" in await hsm(f"quorum off --approvals inbox {TENANT}", 1)
        assert "within 1 s" in await hsm(f"quorum show {TENANT}")


async def rotate_with(hsm, tenant, name, status=0):
    rotate = f"rotate --backup {name}.backup --shares 1/1 --shares-to {name} {tenant}"
    return await hsm(rotate + " " + re.search(r"--confirm \w+", await hsm(rotate, 1))[0], status)


@pytest.mark.parametrize("loss", ["after the rotation", "at its start"])
@pytest.mark.nightly
async def test_the_survivors_of_all_rotated_members_are_rotated_again(tmp_path, hsm, loss):
    async with hsm_cluster(tmp_path / "members", azs="abc") as cluster:
        first, ciphertext = cluster.tenant, await make_key(cluster, LATER)
        if loss == "at its start":
            await begin_at_a_member_that_is_cut_off(cluster)
            create_tenant_directory(cluster)
        else:
            create_tenant_directory(cluster)
            await cluster.stop(2)
            await rotate_with(hsm, TENANT, "first", 1)
            await cluster.stop(1)
        assert "hsm-a has the current CA" in await hsm(f"rotate --for-survivors survivors {TENANT}", 1)
        await cluster.stop(0)
        if 2 not in cluster.running:
            await cluster.start(2)
        assert "rotate --for-survivors" in await hsm(f"remove hsm-a --force {TENANT}", 1)
        await hsm(f"rotate --for-survivors survivors {TENANT}")
        assert "has a tenant already" in await hsm(f"rotate --for-survivors survivors {TENANT}", 1)
        survivors = TENANT.replace("--tenant tenant", "--tenant survivors")
        for node in ("hsm-a", *(["hsm-b"] if 1 not in cluster.running else [])):
            await hsm(f"remove {node} --force {survivors}", 1)
        cluster.tenant = first
        async with cluster.link(2):  # A region that is logged in stays connected.
            assert "rotation 1 is complete" in await rotate_with(hsm, survivors, "again")
        assert cluster.running[2].sharing.chain.ca != first.ca
        assert await decrypts(cluster, LATER, ciphertext, 2)


async def test_commands_name_the_set_aside_keys_that_they_leave_out(tmp_path, hsm):
    async with hsm_cluster(tmp_path / "members", azs="abcd") as cluster:
        await set_a_key_aside(cluster)
        create_tenant_directory(cluster, tenant=replace(cluster.tenant, is_rotating=False))
        assert "that hsm-c has set aside aren't in the backup" in await hsm(f"backup create one {TENANT}", 1)
        plan = await hsm(f"rotate --backup later --shares 1/1 --shares-to new --remove hsm-c {TENANT}", 1)
        assert all(text in plan for text in ("hsm-c has set aside are destroyed", f"key {LATER.hex()}"))


async def test_automatic_backups_in_a_directory(hsm, tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        create_tenant_directory(cluster)
        async with cluster.link(0) as link:
            await link.ask(MakeKey(bytes(16)), KeyMade)
        assert "keys that no backup has: 1" in await hsm(f"status {TENANT}")
        await hsm(f"backup new-key --shares 2/3 --shares-to shares {TENANT}")
        assert "neither an absolute path" in await hsm(f"backup enable store {TENANT}", 2)
        await hsm(f"backup enable {tmp_path}/passphrase/store {TENANT}", 1)
        assert "warning: hsm-a: automatic backups" in await hsm(f"backup status {TENANT}", 1)
        assert "every key is in a backup" in await hsm(f"backup enable {tmp_path}/store {TENANT}")
        await hsm(f"backup status {TENANT}")
        shares = "--shares-file shares/share-1.txt --shares-file shares/share-2.txt"
        assert (await hsm(f"backup verify store {shares}")).count("/member-") == 2
        assert (await hsm(f"backup verify store/{cluster.cluster_id} --member hsm-b")).count("/member-") == 1
        assert "has no automatic backups" in await hsm("backup verify shares", 1)
        assert "keys that no backup has: 1" in await hsm(f"backup off {TENANT}")
        await hsm(f"backup create file.backup {TENANT}")
        assert "every key is in a backup" in await hsm(f"backup status {TENANT}")
        await cluster.stop(1)
        assert "every key" not in await hsm(f"backup status {TENANT}", 1)


async def test_a_restore_generates_its_files_and_repeats_a_revocation_despite_fast_clocks(hsm, tmp_path):
    async with hsm_cluster(tmp_path) as cluster:
        create_tenant_directory(cluster)
        cluster.clock_errors_s.update({"hsm-a": 7_200, "hsm-b": 7_200})
        await hsm(f"backup new-key --shares 2/3 --shares-to shares {TENANT}")
        await hsm(f"backup enable {tmp_path}/store {TENANT}")
        shutil.copytree("store", "earlier")
        await hsm(f"service-user delete kmsuser {TENANT}")
    shares = "--shares-file shares/share-1.txt --shares-file shares/share-2.txt"
    member = f"--config new.toml --node hsm-n --az a --address {free_address()} --seal key-file"
    assert "the user kmsuser is locked" in await hsm(f"restore earlier {member} {shares} {TENANT}")
