"""Whenever `account describe` says that an account's keys are gone, no disk and no timeline has them (rule A7)."""

import json
import shutil
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest
import trio

from keycluster.cli import main as cli_main
from keycluster.cli.backup import backup_commands
from keycluster.cli.backup.take_back import command
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.audit import write_auditor
from keycluster.node.kms.config import ArchiveConfig, write_config
from keycluster.node.kms.upkeep import maintenance
from keycluster.node.kms.upkeep.archive import archiver
from keycluster.node.kms.upkeep.consensus import scrub_reports, store_checks
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.health.patient import Patient, WrongClock, patient_region
from tests.support.node.kms.region_in_process import ACCESS_KEY, client_of
from tests.support.region.archived_region import until_archived
from tests.support.trail.barrier import until_trail_delivered
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

DAY_S = 86_400


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    for module in (backup_commands, command):
        monkeypatch.setattr(module, "hardened", lambda: None)  # It would lock the memory of all tests.
    monkeypatch.setattr(store_checks, "POLL_S", 0.2)
    monkeypatch.setattr(scrub_reports, "RETRY_S", 0.2)
    monkeypatch.setattr(maintenance, "LOOK_EVERY_S", 0.5)
    monkeypatch.setattr(write_auditor, "LOOK_EVERY_S", 0.5)
    monkeypatch.setattr(write_auditor, "STAND_IN_AFTER_S", 3)
    for interval in ("LOOK_EVERY_S", "CHECK_EVERY_S", "PRUNE_EVERY_S"):
        monkeypatch.setattr(archiver, interval, 0.5)


class Closure:
    """A region with an archive, and the account `acme`, which has one key."""

    def __init__(self, patient, clock):
        self.patient, self.region, self.folder, self.clock = patient, patient.region, patient.folder, clock
        self.access_key = ACCESS_KEY
        self.shares = f"--shares-file {self.folder}/shares/share-1.txt"
        self.key, self.tokens = "", set()

    def operator(self):
        return client_of(self.region, next(iter(self.region.running)), self.access_key)

    def view(self):
        return next(iter(self.region.running.values())).node.member.consensus.view

    async def open_account(self):
        async with self.operator() as operator:
            made = await operator.create_account(name="acme")
        async with client_of(self.region, "n0", AccessKeySecret(made.access_key_id, made.secret_access_key)) as owner:
            self.key = (await owner.create_key()).key_metadata.key_id
            await owner.encrypt(key_id=self.key, plaintext=b"x", timeout=30)

    async def pass_days(self, days):
        """Returns once the archive has a snapshot from the new day."""
        self.clock.offset_s += days * DAY_S
        now = self.clock.wall()

        async def has_snapshot():
            for name in self.region.running:  # A removal or a restore encrypts the key under a new domain key.
                if (key := self.region.stored(name, self.key)) is not None:
                    self.tokens.add(key.current.token)
            chain = load_archive(self.view()).chain
            return applied_time(self.view()) >= now and chain is not None and chain.snapshot.time >= now

        await until(has_snapshot, seconds_max=60, every=0.2)
        async with self.operator() as operator:
            await operator.confirm_time(timeout=30)

    async def erase(self):
        await self.patient.run("account close acme --days 7")
        await self.pass_days(8)

        async def is_erased():
            return "Erased" in await self.evidence()

        await until(is_erased, seconds_max=60, every=0.5)
        async with self.operator() as operator:  # Or one segment would span the erasure and the next day's snapshot.
            await until_archived(operator)

    def files_with_tokens(self):
        def has_token(file):
            try:
                content = file.read_bytes()
            except FileNotFoundError, IsADirectoryError:
                return False
            return any(token in content for token in self.tokens)

        return [file.relative_to(self.folder) for file in self.folder.glob("*/data/**/*") if has_token(file)]

    def disks_with_tokens(self):
        return {file.parts[0] for file in self.files_with_tokens()}

    async def timelines_with_key(self):
        await self.patient.run(f"key take-back {self.shares} {self.folder}/archive --json", status=None)
        listed = json.JSONDecoder().raw_decode(self.patient.output)[0]
        sources = [source for one in listed["Keys"] if one["KeyId"] == self.key for source in one["Sources"]]
        return {f"{source}/" for source in sources}, listed["NotChecked"]

    async def evidence(self):
        """Returns the evidence, after comparing a claim that the keys are gone with the disks and the archive."""
        await self.patient.run("account describe acme --json")
        erasure = json.loads(self.patient.output)["Erasure"]
        if erasure.get("IsGoneFromRegion"):
            assert self.files_with_tokens() == []
            assert await self.timelines_with_key() == (set(), [])
        return erasure

    async def holders(self):
        erasure = await self.evidence()
        found = {one["Name"]: one["Kind"] for one in erasure["RemainingCopies"] if not one.get("IsOutside")}
        assert erasure.get("IsGoneFromRegion", False) == (not found)
        return found

    async def settles_at(self, expected):
        """Lets the running nodes do their daily work, until the evidence names exactly these places."""
        with trio.move_on_after(60):
            while (found := await self.holders()) != expected:
                for name in found.keys() & self.region.running.keys():
                    self.region.node(name).member.upkeep.make_due()
                await trio.sleep(1)
        assert await self.holders() == expected

    async def prune(self):
        for _ in range(2):
            await self.pass_days(2)

    def timeline(self):
        [folder] = self.folder.glob(f"archive/*/{load_archive(self.view()).timeline}")
        return f"{folder}/"

    async def restore(self, name):
        """Stops all nodes, keeps their disks, and restores the archive on a new one."""
        async with self.operator() as operator:
            await until_archived(operator)
        for old in list(self.region.running):
            await self.region.kill(old)
        config = self.region.configure(name)
        self.region.config_file(name).write_text(write_config(config))
        line = f"region restore {self.folder}/archive --config {self.region.config_file(name)} {self.shares}"
        words = [*line.split(), "--endpoints", str(file := self.folder / "restored.json")]
        assert await trio.to_thread.run_sync(partial(cli_main.main, words)) == 0
        saved = json.loads(file.read_text())
        self.access_key = AccessKeySecret(saved["access_key_id"], saved["secret_access_key"])
        await self.region.start(name)
        await self.region.all_serve()
        self.patient = Patient(self.region, self.folder, self.access_key)
        async with self.operator() as operator:
            await operator.confirm_restore(revocations_repeated=True)
            await until_archived(operator)


@asynccontextmanager
async def closure(folder, azs):
    clock, archive = WrongClock(), ArchiveConfig(folder / "archive", keep_days=1)
    async with patient_region(
        folder,
        azs=azs,
        adjust=lambda config: replace(config, archive=archive),
        environments={f"n{number}": replace(real_environment(), clock=clock) for number in range(4)},
        seconds_max=380,
    ) as patient:
        await patient.run(f"recovery-key create --shares 1/1 --shares-to {folder}/shares")
        scene = Closure(patient, clock)
        await scene.open_account()
        yield scene


async def test_a_stopped_node_is_named_until_it_has_caught_up_and_scrubbed_its_disk(tmp_path):
    async with closure(tmp_path, "abc") as scene:
        await scene.region.stop("n2")
        await scene.erase()
        await scene.settles_at({"n2": "node", scene.timeline(): "archive"})
        assert await scene.timelines_with_key() == ({scene.timeline()}, [])

        # A refused command must not bring the key's material into the log again.
        take_back = f"key take-back {scene.shares} {tmp_path}/archive {scene.key} --yes"
        await scene.patient.run(take_back, status=1)
        assert "is closed" in scene.patient.errors
        log = scene.region.node("n0").member.stores.log
        entries = log.entries(log.first_index, log.last_index + 1, 1 << 30)
        assert not [entry for entry in entries if b"SYMMETRIC_DEFAULT" in entry.payload]

        await scene.prune()
        await scene.settles_at({"n2": "node"})
        assert scene.disks_with_tokens() == {"n2"}
        await scene.patient.run("account describe acme")
        assert "NOT known to be gone\nmay have it     node n2:" in scene.patient.output
        await scene.patient.run("region confirm-wipe n2", status=1)
        assert "is a member" in scene.patient.errors

        await scene.region.start("n2")
        await scene.region.all_serve()
        await scene.settles_at({})
        await scene.patient.run("account describe acme")
        assert "gone from the region's nodes, archive and key stores\nnot checked     backup" in scene.patient.output


async def test_a_removed_node_is_named_until_an_operator_attests_its_wipe(tmp_path):
    async with closure(tmp_path, "aaa") as scene:
        await scene.region.stop("n2")
        await scene.erase()
        await scene.patient.run("node remove n2 --yes")
        await scene.prune()
        await scene.settles_at({"n2": "removed-node"})
        assert scene.disks_with_tokens() == {"n2"}
        await scene.patient.run("region confirm-wipe n2 --dry-run")
        assert await scene.holders() == {"n2": "removed-node"}

        shutil.rmtree(scene.region.data("n2"))
        await scene.patient.run("region confirm-wipe n2")
        assert await scene.holders() == {}
        [wiped] = (await scene.evidence())["WipedPlaces"]
        assert (wiped["Name"], wiped["WipedBy"]) == ("n2", ACCESS_KEY.access_key_id)
        await scene.patient.run("region confirm-wipe n2")
        await scene.patient.run("region former-places --json")
        assert json.loads(scene.patient.output)["Places"] == [wiped]


@pytest.mark.parametrize("erased", ["before", "after"])
async def test_a_restore_leaves_the_old_nodes_and_the_old_timeline_named(tmp_path, erased):
    async with closure(tmp_path, "a") as scene:
        if erased == "before":
            await scene.erase()
        else:
            await scene.pass_days(2)
        old_timeline = scene.timeline()
        await scene.restore("n1")
        if erased == "after":
            await scene.erase()
        await scene.prune()

        await scene.patient.run("region former-places --json")
        former = {one["Name"]: one["Kind"] for one in json.loads(scene.patient.output)["Places"]}
        assert sorted(former.values()) == ["lost-history", "replaced-node"]
        await scene.settles_at(former | {old_timeline: "timelines"})
        assert (await scene.evidence())["IsArchivePruned"] is False
        assert await scene.timelines_with_key() == ({old_timeline}, [])
        assert erased == "before" or scene.disks_with_tokens() == {"n0"}

        shutil.rmtree(scene.region.data("n0"))
        for name in former:
            await scene.patient.run(f"region confirm-wipe {name}")
        assert await scene.holders() == {old_timeline: "timelines"}
        shutil.rmtree(old_timeline)
        assert await scene.holders() == {}


async def test_an_erased_accounts_export_has_the_signed_evidence_also_after_a_restore(tmp_path, capsys):
    async def export(node, folder, trail):
        """A record from before a jump of the clocks can arrive after the digest. It is late until the next one."""
        duties = scene.region.node(node).duties
        await until_trail_delivered(scene.region, own_writes=True)  # The erasure is the region's own write.
        for _ in range(20):
            assert await duties.flush_audit()
            assert await duties.signer.announcements.tell()
            await duties.signer.digests.sign_now(account)
            if await scene.patient.run(f"account export acme {folder} --trail {trail}", status=None) == 0:
                return
            assert "it is late from" in scene.patient.output, scene.patient.output + scene.patient.errors
            shutil.rmtree(folder)
            await trio.sleep(1)
        raise AssertionError(scene.patient.output)

    async with closure(tmp_path, "a") as scene:
        async with scene.operator() as operator:
            account = (await operator.describe_account(account="acme")).account
        await scene.erase()
        await scene.prune()
        await scene.settles_at({})
        await export("n0", tmp_path / "first", scene.region.data("n0"))
        assert "gone from the region's nodes, archive and key stores" in scene.patient.output

        await scene.restore("n1")
        await export("n1", tmp_path / "second", f"{scene.region.data('n0')} {scene.region.data('n1')}")
        assert all(text in scene.patient.output for text in ("NOT known to be gone", "restored: "))

    capsys.readouterr()
    key = f"{tmp_path}/second/public-key.pem"
    assert cli_main.main(["account", "verify-export", f"{tmp_path}/first", "--public-key", key, "--json"]) == 0
    statement = json.loads(capsys.readouterr().out)["statement"]
    assert (statement["State"], statement["Erasure"]["IsGoneFromRegion"]) == ("Closed", True)
    # The search is incomplete, because an export lacks the region's trail.
    assert cli_main.main(["audit", "query", f"{tmp_path}/first", "--operation", "EraseAccount"]) == 1
    assert "EraseAccount" in capsys.readouterr().out


async def test_a_timeline_that_was_pruned_before_the_restore_is_not_named(tmp_path):
    async with closure(tmp_path, "a") as scene:
        await scene.erase()
        await scene.prune()
        await scene.settles_at({})
        await scene.restore("n1")
        await scene.patient.run("region former-places --json")
        for place in json.loads(scene.patient.output)["Places"]:
            await scene.patient.run(f"region confirm-wipe {place['Name']}")
        await scene.settles_at({})
        assert len(list(tmp_path.glob("archive/*/*"))) == 2
