"""`account export` and `account verify-export`, with two nodes that each deliver to their own directory."""

import gzip
import json
import shutil
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keycluster import errors
from keycluster.cli.accounts import export
from keycluster.cli.backup import backup_commands
from keycluster.cli.main import main
from keycluster.node.kms.config import write_config
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from keycluster.trail.reading.sources import DirectorySource
from tests.support.health.patient import Patient, patient_region
from tests.support.node.kms.region_in_process import ACCESS_KEY, client_of
from tests.support.trail.barrier import until_trail_delivered

pytestmark = pytest.mark.slow

KILLED_AT_A_WRITE = """
import itertools, os, signal, sys
from keycluster.cli.main import main
syncs = itertools.count(1)
os.fsync = lambda _: next(syncs) == int(sys.argv[1]) and os.kill(os.getpid(), signal.SIGKILL)
main(sys.argv[2:])
"""


class Customers:
    """`acme` and `globex` have two digests each, and then calls that no digest names."""

    def __init__(self, patient):
        self.patient, self.region, self.folder = patient, patient.region, patient.folder
        self.trail = f"--trail {self.region.data('n0')} {self.region.data('n1')}"
        self.ids, self.secrets = {}, {}

    async def fill(self):
        async with client_of(self.region, "n0", ACCESS_KEY) as operator:
            for name in ("acme", "globex"):
                made = await operator.create_account(name=name)
                self.ids[name] = made.account
                self.secrets[name] = AccessKeySecret(made.access_key_id, made.secret_access_key)
        for _ in range(2):
            await self.call()
            await self.sign()
        await self.call()

    async def call(self):
        for name, secret in self.secrets.items():
            for node in self.region.running:
                async with client_of(self.region, node, secret) as customer:
                    await customer.create_key(description=f"of {name}", timeout=30)

    async def sign(self):
        duties = [self.region.node(name).duties for name in self.region.running]
        for one in duties:
            assert await one.flush_audit()
            assert await one.signer.announcements.tell()
        for account in self.ids.values():
            assert any([await one.signer.digests.sign_now(account) for one in duties])

    async def export(self, name, *, trail=None, status=0):
        await self.patient.run(f"account export acme {self.folder / name} {trail or self.trail}", status=status)
        return self.patient.output + self.patient.errors


@asynccontextmanager
async def customers(folder):
    async with patient_region(folder, azs="aa", seconds_max=120) as patient:
        scene = Customers(patient)
        await scene.fill()
        yield scene


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    """The region has stopped, as it may have when the customer verifies."""

    async def run():
        async with customers(tmp_path_factory.mktemp("export")) as scene:
            await scene.export("acme")
            await scene.patient.run("audit head")
            (scene.folder / "region.pem").write_text(json.loads(scene.patient.output)["publicKey"])
            await scene.patient.run(f"account export globex {scene.folder}/globex {scene.trail}")
            return scene

    return trio.run(run)


@pytest.fixture
def copy(scene, tmp_path):
    return shutil.copytree(scene.folder / "acme", tmp_path / "copy")


def verify(capsys, folder, key):
    capsys.readouterr()
    status = main(["account", "verify-export", str(folder), "--public-key", str(key)])
    return status, "".join(capsys.readouterr())


def logs(folder):
    return sorted(folder.glob("AWSLogs/*/CloudTrail/**/*.json.gz"))


def digests(folder):
    return sorted(folder.glob("AWSLogs/*/CloudTrail-Digest/**/*.json.gz"))


def files_in(folder):
    return sorted(path for path in folder.rglob("*") if path.is_file())


def test_the_customer_verifies_it_alone(scene, copy, capsys):
    status, printed = verify(capsys, copy, scene.folder / "region.pem")
    assert status == 0
    assert all(text in printed for text in (f"acme ({scene.ids['acme']})", "sound; 2 digests", "not signed yet"))
    assert main(["audit", "verify", str(copy), "--head", str(copy / "head.json")]) == 0
    signature = ["-verify", scene.folder / "region.pem", "-signature", "statement.sig", "statement.json"]
    for command in (["openssl", "dgst", "-sha256", *signature], ["sha256sum", "-c", "SHA256SUMS"]):
        subprocess.run(command, cwd=copy, check=True, capture_output=True)


def test_it_has_all_of_the_accounts_records_and_no_others(scene, copy):
    records = [record for log in logs(copy) for record in json.loads(gzip.decompress(log.read_bytes()))["Records"]]
    assert {record["recipientAccountId"] for record in records} == {scene.ids["acme"]}
    assert sum(record["eventName"] == "CreateKey" for record in records) == 6
    assert [path.name for path in (copy / "AWSLogs").iterdir()] == [scene.ids["acme"]]
    for path in files_in(copy):
        content = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        assert not any(text.encode() in content for text in ("globex", scene.ids["globex"])), path


def test_each_changed_cut_or_removed_file_is_detected(scene, copy, capsys):
    for path in files_in(copy):
        content = path.read_bytes()
        for changed in (bytes([content[0] ^ 1]) + content[1:], content[:-1], None):
            path.unlink() if changed is None else path.write_bytes(changed)
            status, printed = verify(capsys, copy, scene.folder / "region.pem")
            assert (status, "broken" in printed) == (1, True), path
        path.write_bytes(content)


def test_a_truncated_trail_is_detected_although_the_list_fits(scene, copy, capsys):
    gone = [digests(copy)[-1], *logs(copy)[2:]]
    lines = (copy / "SHA256SUMS").read_text().splitlines(keepends=True)
    (copy / "SHA256SUMS").write_text("".join(line for line in lines if not any(one.name in line for one in gone)))
    for path in gone:
        path.unlink()
    status, printed = verify(capsys, copy, scene.folder / "region.pem")
    assert (status, "isn't the list that was signed" in printed) == (1, True)


def test_added_files_another_statement_and_another_key_are_detected(scene, copy, capsys, tmp_path):
    key = rsa.generate_private_key(65537, 2048).public_key()
    (tmp_path / "other.pem").write_bytes(key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    assert verify(capsys, copy, tmp_path / "other.pem")[0] == 1
    (copy / "extra").write_text("x")
    assert "extra: was added" in verify(capsys, copy, scene.folder / "region.pem")[1]
    (copy / "extra").unlink()
    for name in ("statement.json", "statement.sig"):
        shutil.copy(scene.folder / "globex" / name, copy)
    assert verify(capsys, copy, scene.folder / "region.pem")[0] == 1


def test_bad_input_is_a_usage_error(scene, copy, capsys):
    key = scene.folder / "region.pem"
    for folder, given in ((copy / "absent", key), (key, key), (copy, copy / "absent"), (copy, copy / "head.json")):
        assert verify(capsys, folder, given)[0] == 2


async def test_the_regions_signature_does_not_vouch_for_a_damaged_or_partial_trail(tmp_path):
    async with customers(tmp_path) as scene:
        await until_trail_delivered(scene.region)
        said = await scene.export("partial", trail=f"--trail {scene.region.data('n0')}", status=1)
        assert "Calls at node n1 are missing" in said
        stale = [shutil.copytree(scene.region.data(node) / "objects", tmp_path / f"of-{node}") for node in ("n0", "n1")]
        assert "is a copy" in await scene.export("stale", trail=f"--trail {stale[0]} {stale[1]}", status=1)
        for node in scene.region.running:
            for digest in digests(scene.region.data(node) / "objects"):
                if digest.name == digests(tmp_path / "partial")[-1].name:
                    digest.unlink()
        assert "names it as the newest digest" in await scene.export("truncated", status=1)


async def test_no_other_customers_files_are_listed(tmp_path, monkeypatch):
    async with customers(tmp_path) as scene:
        entries, listed = DirectorySource._entries, []
        monkeypatch.setattr(DirectorySource, "_entries", lambda own, name: listed.append(name) or entries(own, name))
        await scene.export("acme")
    assert [any(scene.ids[name] in folder for folder in listed) for name in ("acme", "globex")] == [True, False]


async def test_a_digest_during_the_copy_is_included(tmp_path, monkeypatch):
    async with customers(tmp_path) as scene:
        await scene.export("earlier")
        signed, waiting = export._signed, [scene.sign]

        def after_a_digest(*arguments):
            while waiting:
                trio.from_thread.run(waiting.pop())
            return signed(*arguments)

        monkeypatch.setattr(export, "_signed", after_a_digest)
        assert "sound; 3 digests" in await scene.export("acme")
    assert main(["audit", "verify", f"{tmp_path}/acme", "--head", f"{tmp_path}/earlier/head.json"]) == 0


async def test_a_confirmed_restore_explains_the_fork_without_the_regions_own_trail(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_commands, "hardened", lambda: None)  # It would lock the memory of all tests.
    async with customers(tmp_path) as scene:
        region = scene.region
        await scene.patient.run(f"recovery-key create --shares 1/1 --shares-to {tmp_path}/shares")
        await scene.patient.run(f"backup create {tmp_path}/backup")
        await scene.sign()
        for old in list(region.running):
            await region.kill(old)
        await trio.sleep(2)  # The restore's time has whole seconds, and must follow that digest's.
        config = region.configure("n2")
        region.config_file("n2").write_text(write_config(config))
        line = f"region restore {tmp_path}/backup --config {region.config_file('n2')} --endpoints {tmp_path}/new.json"
        assert await trio.to_thread.run_sync(main, f"{line} --shares-file {tmp_path}/shares/share-1.txt".split()) == 0
        saved = json.loads((tmp_path / "new.json").read_text())
        secret = AccessKeySecret(saved["access_key_id"], saved["secret_access_key"])
        await region.start("n2")
        await region.all_serve()
        async with client_of(region, "n2", secret) as operator:
            await operator.confirm_restore(revocations_repeated=True)
        await trio.sleep(2)
        await scene.call()
        await scene.sign()
        scene.patient = Patient(region, tmp_path, secret)
        said = await scene.export("acme", trail=f"{scene.trail} {region.data('n2')}")
        assert "The digests of 1 accounts fork there" in said


async def test_a_refused_or_killed_export_leaves_nothing_that_looks_whole(tmp_path, capsys):
    async with customers(tmp_path) as scene:
        await scene.export("whole")
        assert "exists" in await scene.export("whole", status=1)
        assert "is not a directory" in await scene.export("new", trail=f"--trail {tmp_path}/absent", status=2)
        assert "No such file" in await scene.export("absent/new", status=1)
        await scene.patient.run(f"account export nobody {scene.folder}/new {scene.trail}", status=1)
        assert "no account nobody" in scene.patient.errors
        await scene.patient.run(f"account export {'9' * 12} {scene.folder}/new {scene.trail}", status=1)
        assert not [*scene.folder.glob("new"), *scene.folder.glob("unfinished-*")]
        async with client_of(scene.region, "n0", scene.secrets["acme"]) as customer:
            with pytest.raises(errors.AccessDeniedException):
                await customer.sign_account_statement(account=scene.ids["acme"])

        whole = scene.folder / "whole"
        words = f"account export acme {tmp_path}/killed {scene.trail} --endpoints {scene.patient.endpoints}".split()
        for writes in (4, len(files_in(whole)) - 1):
            command = [sys.executable, "-c", KILLED_AT_A_WRITE, str(writes), *words]
            killed = await trio.to_thread.run_sync(partial(subprocess.run, command, check=False))
            assert killed.returncode == -signal.SIGKILL
    assert not (tmp_path / "killed").exists()
    statuses = [verify(capsys, left, whole / "public-key.pem")[0] for left in tmp_path.glob("unfinished-export-*")]
    assert statuses == [1, 1]
