"""Regions of real processes archive to MinIO, lose all their machines, and are restored from the bucket.

`KEYCLUSTER_SEED` repeats a run's choice of moments.
"""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
import trio

from keycluster.cluster.environment import Bucket, ObjectStoreFailed
from keycluster.cluster.schema.region.archive import ArchiveChain
from keycluster.cluster.types import ClusterTime
from keycluster.node.common.object_stores.bucket import S3Bucket
from keycluster.node.kms.upkeep.archive.timeline import find_timelines
from keycluster.node.kms.upkeep.archive.upkeep import prune
from tests.support.integrations.minio import Minio, minio_server, use_variables
from tests.support.region.archived_region import FIRST, ArchivedRegion, until_archived
from tests.support.region.dev_region import rounds
from tests.support.region.disaster_load import CALLERS, DisasterLoad
from tests.support.waiting import until

pytestmark = pytest.mark.product_timing

BUCKET, PLACE = "backups", "s3://backups/archive"
ROUNDS = rounds(20, 1)
EXPOSURE_S = 5.0
"""The manual promises that writes are archived within this time."""
LOAD_S = (2.0, 7.0)
"""The time from the first failover to the loss."""
LEADER_S = (0.5, 3.0)
"""The pause before a leader is killed. The kill also waits until all nodes serve."""
LAST_RESPONSES_S = 0.2


@pytest.fixture
def minio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Minio]:
    with minio_server(tmp_path, BUCKET) as server:
        use_variables(monkeypatch, server.variables)
        yield server


async def run_until_lost(region: ArchivedRegion, load: DisasterLoad, moments: Random) -> tuple[str, float, int]:
    """Kills leaders under load, and then all nodes. Returns the timeline, the time of the loss, and the kills.

    However slow the machine is, a round has each kind of call, and keys from before and after a leader's death.
    """
    load_s, leaders, kills, before = moments.uniform(*LOAD_S), Random(moments.random()), 0, dict(load.counts)

    async def kill_leader() -> None:
        nonlocal kills
        await trio.sleep(leaders.uniform(*LEADER_S))
        leader = (await region.until_all_serve(client)).node_id
        region.kill(leader)
        region.start(leader)
        kills += 1

    async with region.client() as client, trio.open_nursery() as nursery:
        timeline = f"{PLACE}/{(await until_archived(client)).backups.archive.timeline}"
        nursery.start_soon(load.run, client)
        await until(lambda: all(count > before[name] for name, count in load.counts.items()), every=0.1)
        await kill_leader()
        keys = load.counts["keys"]
        await until(lambda: load.counts["keys"] > keys + CALLERS, every=0.1)
        with trio.move_on_after(load_s):
            while True:
                await kill_leader()
        lost_at = time.monotonic()
        region.lose_machines()
        nursery.cancel_scope.deadline = trio.current_time() + LAST_RESPONSES_S  # Those that were sent also count.
    return timeline, lost_at, kills


@pytest.mark.timeout(300 * ROUNDS)
async def test_losing_every_machine_loses_at_most_the_last_seconds(minio: Minio, tmp_path: Path) -> None:
    """No ciphertext is lost.

    Each round's restored region is the next round's region.
    """
    seed = int(os.environ.get("KEYCLUSTER_SEED") or Random().randrange(1 << 32))
    moments, load = Random(seed), DisasterLoad(Random(seed))
    print(f"\nKEYCLUSTER_SEED={seed}")
    with ArchivedRegion(tmp_path / "region", PLACE) as region:
        await region.found()
        for number in range(1, ROUNDS + 1):
            await region.grow("n2", "n3")
            before = dict(load.counts)
            timeline, lost_at, kills = await run_until_lost(region, load, moments)
            await region.restore(PLACE if number == 1 else timeline)
            lost = await load.compare(region, lost_at)
            counts = ", ".join(f"{count - before[name]} {name}" for name, count in load.counts.items())
            print(
                f"round {number}: {counts}, {kills} leaders killed; lost: {aged(lost.key_ages, 'keys')}, "
                f"{lost.ciphertexts_of_missing_keys} ciphertexts, {aged(lost.revocation_ages, 'revocations')}",
                flush=True,
            )
            assert lost.ciphertexts_of_restored_keys == 0
            assert lost.ciphertexts_of_missing_keys == 0
            assert max([*lost.key_ages, *lost.access_key_ages, *lost.revocation_ages], default=0) < EXPOSURE_S
    print("total:", ", ".join(f"{count:,} {name}" for name, count in load.counts.items()))


def aged(ages: list[float], name: str) -> str:
    return f"{len(ages)} {name}" + (f" (oldest {max(ages):.2f} s)" if ages else "")


async def archived_ciphertext(region: ArchivedRegion) -> bytes:
    """Returns a ciphertext of `secret` under a new key, once the archive has the key."""
    async with region.client() as client:
        key = (await client.create_key()).key_metadata.key_id
        await until_archived(client)
        return (await client.encrypt(key_id=key, plaintext=b"secret")).ciphertext_blob


async def decrypted(region: ArchivedRegion, ciphertext: bytes) -> bytes:
    async with region.client() as client:
        return (await client.decrypt(ciphertext_blob=ciphertext)).plaintext


async def replace_recovery_key(region: ArchivedRegion) -> None:
    """Waits for the snapshot that follows a new recovery key, which is the quickest way to get a second one."""
    region.run("recovery-key", "create", "--replace", "--shares", "1/1", "--shares-to", "new-shares")
    region.shares = ("--shares-file", "new-shares/share-1.txt")
    async with region.client() as client:
        await until_archived(client)


async def prune_all_but_the_newest_snapshot(bucket: str) -> int:
    """Prunes as the leader would once the newest snapshot is older than `keep_days`."""
    store = S3Bucket(Bucket(bucket, "archive"), os.environ)
    (timeline,) = await find_timelines(store)
    snapshot, segment = (await timeline.snapshots())[-1].snapshot, (await timeline.segments())[-1]
    chain = ArchiveChain(snapshot, segment.id, segment.last, segment)
    return await prune(store, timeline, chain, before=ClusterTime(time.time_ns()))


async def test_object_lock_and_no_permission_to_delete_only_stop_pruning(
    minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    minio.s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
    minio.s3.put_object_lock_configuration(Bucket="locked", ObjectLockConfiguration=lock)
    use_variables(monkeypatch, minio.variables_allowing("s3:PutObject", "s3:GetObject", "s3:ListBucket"))
    with ArchivedRegion(tmp_path / "region", "s3://locked/archive") as region:
        await region.found()
        await replace_recovery_key(region)
        ciphertext = await archived_ciphertext(region)
        region.lose_machines()
        with pytest.raises(ObjectStoreFailed, match="AccessDenied"):
            await prune_all_but_the_newest_snapshot("locked")
        assert "with 1 key" in region.run("backup", "verify", region.place, "--decrypt", *region.shares)
        await region.restore(region.place)
        assert await decrypted(region, ciphertext) == b"secret"
    for name in minio.names("locked"):
        assert minio.s3.head_object(Bucket="locked", Key=name)["ObjectLockMode"] == "COMPLIANCE"


async def test_pruning_deletes_old_objects_and_leaves_a_whole_archive(minio: Minio, tmp_path: Path) -> None:
    with ArchivedRegion(tmp_path / "region", PLACE) as region:
        await region.found()
        ciphertext = await archived_ciphertext(region)
        old = {name for name in minio.names(BUCKET) if name.endswith((".kcpart", ".kcchanges"))}
        await replace_recovery_key(region)
        await archived_ciphertext(region)
        region.lose_machines()
        before = minio.names(BUCKET)
        removed = await prune_all_but_the_newest_snapshot(BUCKET)
        assert old <= before - minio.names(BUCKET)
        assert removed == len(before - minio.names(BUCKET)) >= 2
        assert "is intact" in region.run("backup", "verify", PLACE)
        await region.restore(PLACE)
        assert await decrypted(region, ciphertext) == b"secret"


@pytest.mark.parametrize("reason", ["SignatureDoesNotMatch", "NoSuchBucket", "XMinioAdminBucketQuotaExceeded"])
async def test_an_unusable_bucket_is_named_and_stops_only_rotations(
    minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    """Once the cause is fixed, the rotation finishes and the warning disappears."""

    def restart_with(variables: dict[str, str]) -> None:
        region.stop(FIRST)
        use_variables(monkeypatch, variables)
        region.start(FIRST)

    def delete_bucket() -> None:
        for name in minio.names(BUCKET):
            minio.s3.delete_object(Bucket=BUCKET, Key=name)
        minio.s3.delete_bucket(Bucket=BUCKET)

    async def material() -> str:
        return (await client.generate_data_key(key_id=key, key_spec="AES_256")).key_material_id

    async def is_failing() -> bool:
        return any("can't archive" in line for line in (await client.node_status()).warnings)

    async def has_recovered() -> bool:
        return await material() != first and not await is_failing()

    cause, fix = {
        "SignatureDoesNotMatch": (
            lambda: restart_with(minio.variables | {"AWS_SECRET_ACCESS_KEY": "wrong"}),
            lambda: restart_with(minio.variables),
        ),
        "NoSuchBucket": (delete_bucket, lambda: minio.s3.create_bucket(Bucket=BUCKET)),
        "XMinioAdminBucketQuotaExceeded": (lambda: minio.set_quota(BUCKET, 1), lambda: minio.set_quota(BUCKET, 0)),
    }[reason]
    with ArchivedRegion(tmp_path / "region", PLACE) as region:
        await region.found()
        ciphertext = await archived_ciphertext(region)
        cause()
        async with region.client() as client:
            key = (await client.decrypt(ciphertext_blob=ciphertext)).key_id
            first = await material()
            await client.rotate_key_on_demand(key_id=key)
            await until(is_failing, every=0.1)
            lines = [line for line in region.status()[FIRST]["warnings"] if "archive" in line]
            assert lines == [f"this node can't archive to {PLACE}: {reason}"]
            assert await material() == first
            assert await decrypted(region, ciphertext) == b"secret"
            await client.disable_key(key_id=key)
            await client.enable_key(key_id=key)
        fix()
        async with region.client() as client:
            await until(has_recovered, every=0.1)
