"""`keycluster key take-back` on whole nodes: after deletions, after a fork, and the keys that it refuses."""

import gzip
import json
import shutil
import subprocess
import sys
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from keycluster import errors
from keycluster.cli.backup import backup_commands
from keycluster.cli.backup.take_back import command
from keycluster.cli.backup.take_back.lost_keys import KeyCopy, LostKey
from keycluster.cluster.crypto.token import generation_of
from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.state_machine.keys.grants import has_left_grants
from keycluster.node.common.object_stores.directory_archive import DirectoryArchive
from keycluster.node.common.system.environment import real_environment
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.archive import rollback
from keycluster.node.kms.upkeep.identity.access_keys import AccessKeySecret
from tests.support.health.patient import Patient, WrongClock, patient_region
from tests.support.node.kms.region_in_process import client_of
from tests.support.region.archived_region import until_archived
from tests.support.trail.barrier import until_trail_delivered
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TENANT = "111122223333"
STATEMENT = {"Sid": "Reviewed", "Effect": "Allow", "Principal": {"AWS": TENANT}, "Action": "kms:*", "Resource": "*"}
POLICY = json.dumps({"Version": "2012-10-17", "Statement": [STATEMENT]})
SIGNING = {"message": b"signed", "signing_algorithm": "ECDSA_SHA_256"}
KILLED_AFTER_ONE_KEY = """
import os, sys
from keycluster.cli.backup.take_back import steps
from keycluster.cli.main import main
async def send(*arguments, original=steps._send):
    await original(*arguments)
    os.kill(os.getpid(), 9)
steps._send = send
main(sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def _not_hardened(monkeypatch):
    for module in (backup_commands, command):
        monkeypatch.setattr(module, "hardened", lambda: None)  # It would lock the memory of all tests.


@asynccontextmanager
async def archived(folder, **options):
    """Yields a region with an archive, and the command that searches it."""
    archive = ArchiveConfig(folder / "archive")
    async with patient_region(folder, adjust=lambda config: replace(config, archive=archive), **options) as patient:
        await patient.run(f"recovery-key create --shares 1/1 --shares-to {folder}/shares")
        async with client_of(patient.region, "n0") as client:
            await until_archived(client)
        yield patient, f"key take-back --shares-file {folder}/shares/share-1.txt {folder}/archive"


async def new_key(client, **fields):
    return (await client.create_key(**fields)).key_metadata.key_id


async def encrypted(client, key):
    return (await client.encrypt(key_id=key, plaintext=b"kept", timeout=30)).ciphertext_blob


async def current_material(client, key):
    return (await client.describe_key(key_id=key)).key_metadata.current_key_material_id


async def encrypted_after_rotation(region, client, key):
    await client.rotate_key_on_demand(key_id=key)
    await region.until(lambda: not region.stored("n0", key).held)
    return await encrypted(client, key)


async def listed(patient, take_back, status=0):
    await patient.run(f"{take_back} --json", status=status)
    return {one["KeyId"]: one for one in json.loads(patient.output)["Keys"]}


async def keep_busy(client, calls):
    while True:
        await client.decrypt(ciphertext_blob=await encrypted(client, await new_key(client)))
        calls.append(None)


async def test_deleted_keys_come_back_under_load_and_another_domain_key(tmp_path):
    clock = WrongClock()
    environments = {name: replace(real_environment(), clock=clock) for name in ("n0", "n1", "n2")}
    async with (
        archived(tmp_path, azs="abc", environments=environments) as (patient, take_back),
        client_of(region := patient.region, "n0") as operator,
    ):
        await patient.run("region domain-key rotate")  # The keys' domain key is newer than the first snapshot.
        made = await operator.create_access_key(account=TENANT)
        async with client_of(region, "n1", AccessKeySecret(made.access_key_id, made.secret_access_key)) as owner:
            pair = await new_key(owner, key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY")
            key = await new_key(owner, policy=POLICY)
            blobs = [await encrypted(owner, key), await encrypted_after_rotation(region, owner, key)]
            public, signature = (
                await owner.get_public_key(key_id=pair),
                (await owner.sign(key_id=pair, **SIGNING)).signature,
            )
            await owner.create_grant(
                key_id=key, grantee_principal=f"arn:aws:iam::{TENANT}:root", operations=["Decrypt"]
            )
            for doomed in (pair, key):
                await owner.schedule_key_deletion(key_id=doomed, pending_window_in_days=7)
            clock.offset_s = 8 * 86_400

            async def are_deleted():
                await operator.confirm_time(timeout=30)
                view = region.node("n0").member.stores.state.view
                return not (region.has("n0", pair) or region.has("n0", key) or has_left_grants(view))

            await until(are_deleted, every=0.5)
            await patient.run("region domain-key rotate")
            await until_archived(operator)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_busy, owner, calls := [])
                assert (await listed(patient, take_back)).keys() == {pair, key}
                await patient.run(f"{take_back} {key}", status=1)
                assert "Reviewed" in patient.output
                words = [*take_back.split(), pair, key, "--yes", "--endpoints", patient.endpoints]
                with pytest.raises(subprocess.CalledProcessError, match="SIGKILL"):
                    await trio.run_process([sys.executable, "-c", KILLED_AFTER_ONE_KEY, *words])
                assert (region.has("n0", pair), region.has("n0", key)) == (True, False)
                await patient.run(f"{take_back} {pair} {key} --yes")
                nursery.cancel_scope.cancel()
            assert calls
            assert {generation_of(one.token) for one in region.stored("n0", key).backing_keys} == {3}
            with pytest.raises(errors.DisabledException):
                await owner.decrypt(ciphertext_blob=blobs[0])
            for returned in (pair, key):
                await owner.enable_key(key_id=returned)
            assert [(await owner.decrypt(ciphertext_blob=blob)).plaintext for blob in blobs] == [b"kept"] * 2
            assert await owner.get_public_key(key_id=pair) == public
            for signed in (signature, (await owner.sign(key_id=pair, **SIGNING)).signature):
                assert (await owner.verify(key_id=pair, signature=signed, **SIGNING)).signature_valid
            assert (region.stored("n2", key).policy, (await owner.list_grants(key_id=key)).grants) == (POLICY, ())
        await until_trail_delivered(region)
    files = tmp_path.rglob(f"AWSLogs/{TENANT}/CloudTrail/**/*.json.gz")
    records = [record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"]]
    assert {one["requestParameters"]["keyId"] for one in records if one["eventName"] == "TakeBackKey"} == {pair, key}


async def test_both_sides_of_a_fork_decrypt(tmp_path, monkeypatch):
    """The node's disk is rolled back. Only ordinary keys return, and only from this region's backups."""
    async with archived(tmp_path) as (patient, take_back):
        region = patient.region
        async with client_of(region, "n0") as client:
            blobs = [await encrypted(client, key := await new_key(client))]
        await region.stop("n0")
        shutil.copytree(region.data("n0"), tmp_path / "before")
        await region.start("n0")
        async with client_of(region, "n0") as client:
            imported, shared = await new_key(client, origin="EXTERNAL"), await new_key(client, multi_region=True)
            blobs.append(await encrypted_after_rotation(region, client, key))
            parent = (await until_archived(client)).backups.archive.timeline.rpartition("/")[2]
        await patient.run(f"backup create {tmp_path}/backup")
        await region.stop("n0")
        shutil.rmtree(region.data("n0"))
        shutil.move(tmp_path / "before", region.data("n0"))
        for limit in ("LOOK_S_MAX", "LATE_SEGMENTS_READ"):  # Nothing proves the rollback, so the region serves.
            monkeypatch.setattr(rollback, limit, 0)
        await region.start("n0")
        async with client_of(region, "n0") as client:
            blobs.append(await encrypted_after_rotation(region, client, key))
            await patient.run(f"backup verify {tmp_path}/archive")
            assert f"forked from timeline {parent} after index" in patient.output

            lost, from_file = await listed(patient, take_back), take_back.replace("/archive", "/backup")
            assert lost.keys() == (await listed(patient, from_file)).keys() == {key, imported, shared}
            assert (lost[key]["Exists"], len(lost[key]["KeyMaterialIds"])) == (True, 1)
            foreign = f"arn:aws:kms:eu-west-1:{TENANT}:key/{key}"
            for refused, remedy in ((imported, "import it"), (shared, "replicate it"), (foreign, "take it back there")):
                await patient.run(f"{take_back} {key} {refused} --yes", status=1)
                assert remedy in patient.errors
            with pytest.raises(errors.InvalidCiphertextException):
                await client.decrypt(ciphertext_blob=blobs[1])
            before = await current_material(client, key)
            await patient.run(f"{take_back} {key}")
            assert [(await client.decrypt(ciphertext_blob=blob)).plaintext for blob in blobs] == [b"kept"] * 3
            assert await current_material(client, key) == before

        max(tmp_path.glob(f"archive/*/{parent}/changes/*/*")).write_bytes(b"rotten")
        await patient.run(take_back, status=1)
        assert "not checked" in patient.errors
        await patient.run(f"{take_back} {key}", status=1)
        await patient.run(f"{take_back} {key} --partial")
    (tmp_path / "other").mkdir()
    async with patient_region(tmp_path / "other") as namesake:
        for line in (take_back, from_file):
            await namesake.run(line, status=1)
            assert "another region" in namesake.errors


async def test_keys_come_back_after_a_rollback_that_a_late_store_reveals(tmp_path, monkeypatch):
    """Safety rule 6. The region has served meanwhile, so both sides have keys and materials that the other lacks."""

    async def refuse(*_arguments, **_named):
        raise ObjectStoreFailed("unreachable")

    async with archived(tmp_path) as (patient, take_back):
        region = patient.region
        async with client_of(region, "n0") as client:
            blobs = [await encrypted(client, key := await new_key(client))]
        await region.stop("n0")
        shutil.copytree(region.data("n0"), tmp_path / "before")
        await region.start("n0")
        async with client_of(region, "n0") as client:
            blobs.append(await encrypted_after_rotation(region, client, key))
            blobs.append(await encrypted(client, lost := await new_key(client)))
            await until_archived(client)
        await region.stop("n0")
        shutil.rmtree(region.data("n0"))
        shutil.move(tmp_path / "before", region.data("n0"))
        with monkeypatch.context() as outage:
            outage.setattr(DirectoryArchive, "_run", refuse)
            await region.start("n0")
            async with client_of(region, "n0") as client:
                await client.rotate_key_on_demand(key_id=key, timeout=30)
                later = [await new_key(client) for _ in range(20)]  # The log grows past the lost entries.
        await region.until(lambda: load_region(region.node("n0").member.consensus.view).held_before)

        await patient.run(take_back, status=1)  # The lost writes may have revoked this access key.
        assert "rolled back" in patient.errors
        await region.stop("n0")
        recover = ["access-key", "recover", "--config", region.config_file("n0"), "--save", tmp_path / "new.json"]
        await trio.run_process([sys.executable, "-m", "keycluster", *recover])
        await region.start("n0")
        saved = json.loads((tmp_path / "new.json").read_text())
        access_key = AccessKeySecret(saved["access_key_id"], saved["secret_access_key"])
        recovered = Patient(region, tmp_path, access_key)
        async with client_of(region, "n0", access_key) as operator:
            await until_archived(operator)
            found = await listed(recovered, take_back)
            assert {name: (one["Exists"], len(one["KeyMaterialIds"])) for name, one in found.items()} == {
                key: (True, 1),
                lost: (False, 1),
            }
            await recovered.run(f"{take_back} {key} {lost} --yes")  # Before the confirmation lets applications in.
            await operator.confirm_restore(revocations_repeated=True)
        async with client_of(region, "n0") as client:
            await client.enable_key(key_id=lost)
            blobs += [await encrypted(client, one) for one in (key, later[-1])]
            assert [(await client.decrypt(ciphertext_blob=blob)).plaintext for blob in blobs] == [b"kept"] * 5
        assert await listed(recovered, take_back) == {}


@pytest.mark.parametrize(
    ("fields", "remedy"), [({"custom_key_store_id": "cks-1"}, "HSM backup"), ({"policy": POLICY}, "name one")]
)
def test_a_key_in_hsms_and_a_disputed_policy_are_refused(fields, remedy):
    keys = (KeyRecord("id", TENANT, 0, KeyState.ENABLED, (), **given) for given in ({}, fields))
    copies = [KeyCopy(key, None, time, f"timeline {time}", None) for time, key in enumerate(keys)]
    assert remedy in LostKey(exists=False, copies=copies).refusal(has_default_policy=False)


async def test_key_rotate_says_rotated_only_once_the_archive_has_the_material(tmp_path, monkeypatch):
    async def refuse(*_arguments, **_named):
        raise ObjectStoreFailed("unreachable")

    async with archived(tmp_path) as (patient, _), client_of(patient.region, "n0") as client:
        key = await new_key(client)
        for outcome in ("is rotated", "is NOT rotated yet"):
            before = await current_material(client, key)
            await patient.run(f"key rotate {key}")
            assert outcome in patient.output
            assert (await current_material(client, key) != before) is (outcome == "is rotated")
            monkeypatch.setattr(DirectoryArchive, "create", refuse)
            monkeypatch.setattr("keycluster.cli.keys.key_commands.ROTATION_WAIT_S", 1)
        await patient.run(f"key rotations {key}")
        assert "a rotation is unfinished" in patient.output
