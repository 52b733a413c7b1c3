"""Rolling upgrades from the previous release to the current code: no call fails, and all replicas stay identical."""

import gzip
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from keycluster.cluster.versions import FIXES, KNOWN, OLDEST_SERVED
from tests.support.node.common.seals import key_file_seal
from tests.support.region.upgrade_region import WAIT_S_MAX, Load, Release, UpgradeRegion, loaded, succeeded

NODES = ("a1", "b1", "c1")
INSTALLED_S_MAX = 600  # Whichever test comes first installs the released version.


@pytest.fixture
def region(tmp_path: Path) -> Iterator[UpgradeRegion]:
    """An empty directory for a region."""
    made = UpgradeRegion(tmp_path)
    yield made
    made.end()


async def let_each_lead(region: UpgradeRegion, loads: list[Load]) -> None:
    """Makes each node the leader in turn, and lets both clients complete a story under it."""
    for name in NODES:
        await region.lead(name)
        for load in loads:
            await load.until_next_story()


async def let_others_join_and_leave(region: UpgradeRegion) -> None:
    """Nodes of either release can join and leave during an upgrade, under a leader of either release."""
    for leader, name, release in (("a1", "d1", Release.TODAYS), ("c1", "e1", Release.PREVIOUS)):
        await region.lead(leader)
        token = region.token(release, name)
        region.configure(name)
        await region.join(name, release, token)
        await region.lead(name)
        region.remove(name, release)


@pytest.mark.timeout(INSTALLED_S_MAX + 300)
async def test_rolling_upgrade_from_the_last_release(region: UpgradeRegion) -> None:
    """Each release follows a leader of the other, and the upgraded nodes decrypt what the release encrypted."""
    await region.found(Release.PREVIOUS, *NODES)
    async with region.client() as client:
        key = (await client.create_key()).key_metadata.key_id
        ciphertext = (await client.encrypt(key_id=key, plaintext=b"before the upgrade")).ciphertext_blob
    async with loaded(region) as loads:
        for upgraded, leader in (("c1", "a1"), ("b1", "c1"), ("a1", "b1")):
            await region.upgrade(upgraded)
            await region.lead(leader)
            for load in loads:
                await load.until_next_story()
        await region.until_status("a1", lambda status: status.version == KNOWN.newest)
    await region.assert_equal_states()
    async with region.client() as client:
        for name in NODES:
            assert (await client.at(name).decrypt(ciphertext_blob=ciphertext)).plaintext == b"before the upgrade"
    region.stop(*NODES)


@pytest.mark.timeout(INSTALLED_S_MAX + 400)
@pytest.mark.nightly
async def test_upgraded_under_load(region: UpgradeRegion) -> None:
    """Every node leads in each mix of releases, and members get snapshots from leaders of the other release."""
    await region.found(Release.PREVIOUS, *NODES)
    async with loaded(region) as loads:
        await region.catch_up_by_snapshot("c1", Release.TODAYS, leader="a1")
        await let_each_lead(region, loads)
        await region.catch_up_by_snapshot("b1", Release.PREVIOUS, leader="c1")
        await let_others_join_and_leave(region)
    await region.assert_equal_states()
    async with loaded(region) as loads:
        await region.upgrade("b1")
        await let_each_lead(region, loads)
        await region.catch_up_by_snapshot("a1", Release.PREVIOUS, leader="b1")
        await region.catch_up_by_snapshot("c1", Release.TODAYS, leader="a1")
    await region.assert_equal_states()
    async with loaded(region) as loads:
        await region.upgrade("a1")
        await region.until_status("a1", lambda status: status.version == KNOWN.newest)
        await let_each_lead(region, loads)
    await region.assert_equal_states()
    region.stop(*NODES)


@pytest.mark.timeout(INSTALLED_S_MAX + 300)
@pytest.mark.nightly
async def test_older_releases_are_kept_out_once_the_version_rose(region: UpgradeRegion) -> None:
    """The region's version rises when its last node is upgraded. After that an older release can't start, return or
    join, and reports why. The current code can take its place."""
    await region.found(Release.PREVIOUS, *NODES)
    old, new = OLDEST_SERVED, KNOWN.newest
    await region.until_status("a1", lambda status: status.version == old)
    early_token = region.token(Release.PREVIOUS, "d1")
    for name in ("a1", "c1"):
        await region.upgrade(name)
    await region.lead("a1")
    status = await region.until_status("a1", lambda status: any("b1" in warning for warning in status.warnings))
    assert status.version == old
    assert {member.node_id: member.version for member in status.members} == {"a1": new, "b1": old, "c1": new}

    # The version rises with all nodes connected, but c1 stores nothing about it.
    region.pause("c1")
    await region.upgrade("b1")
    await region.lead("a1")
    await region.until_status("a1", lambda status: status.version == new)
    region.kill("c1")
    region.assert_turned_away("c1", Release.PREVIOUS, f"version {new}")
    region.start("c1", Release.TODAYS)
    await region.until_serves("c1")

    for name, token in (("d1", early_token), ("e1", region.token(Release.TODAYS, "e1"))):
        region.configure(name)
        refused = region.run(Release.PREVIOUS, "node", "join", *region.config(name), given=token)
        assert refused.returncode == 1
        assert "version" in refused.stderr
        assert len(refused.stderr.splitlines()) == 1
        await region.join(name, Release.TODAYS, token)

    # b1 has the version change in its log, and e1 got it in a snapshot.
    reason = f"in version {new}"
    for name in ("b1", "e1"):
        region.stop(name)
        before = region.content(name)
        region.assert_turned_away(name, Release.PREVIOUS, reason)
        assert region.content(name) == before
        region.start(name, Release.TODAYS)
        await region.until_serves(name)
    await region.assert_equal_states()
    region.stop(*region.runs)


@pytest.mark.timeout(INSTALLED_S_MAX + 300)
@pytest.mark.nightly
async def test_trail_and_sessions_outlast_a_rolling_upgrade(region: UpgradeRegion) -> None:
    """The trail verifies against heads from before, during and after. An earlier session works until revoked."""
    trail, heads = str(region.folder / "trail"), []
    region.settings = f'[audit]\nobjects = "{trail}"\ndeliver_seconds = 1\ndigest_seconds = 2\n'
    await region.found(Release.PREVIOUS, *NODES)
    user, session = str(region.folder / "user.json"), str(region.folder / "session.json")
    for command in (
        "user create alice",
        f"access-key create --user alice --save {user}",
        "role create reader --trusts user/alice",
        f"assume-role reader --endpoints {user} --save {session}",
    ):
        succeeded(region.run(Release.PREVIOUS, "iam", *command.split()))
    async with loaded(region) as loads:
        for name in (*NODES, None):
            for load in loads:
                await load.until_next_story()
            with trio.fail_after(WAIT_S_MAX):  # A new leader may not have signed a digest yet.
                while (head := succeeded(region.run(Release.TODAYS, "audit", "head"))) in heads:
                    await trio.sleep(0.5)
            heads.append(head)
            if name is not None:
                await region.upgrade(name)
    await region.until_status("a1", lambda status: status.version == KNOWN.newest)

    succeeded(region.run(Release.TODAYS, "iam", "whoami", "--endpoints", session))
    succeeded(region.run(Release.TODAYS, "iam", "session", "revoke", "--role", "reader"))
    assert region.run(Release.TODAYS, "iam", "whoami", "--endpoints", session).returncode == 1

    region.stop(*NODES)
    for head in heads:
        verified = region.run(Release.TODAYS, "audit", "verify", trail, "--head", "-", given=head)
        assert verified.returncode == 0, verified.stdout
    print(verified.stdout)


@pytest.mark.timeout(INSTALLED_S_MAX + 600)
@pytest.mark.nightly
async def test_a_held_upgrade_is_rolled_back_and_then_finalised(region: UpgradeRegion) -> None:
    """No call fails, and the last release reads all that was written during the hold: stores, sealed files,
    undelivered audit records, the trail and a backup."""
    held, trail = OLDEST_SERVED, region.folder / "trail"
    region.settings = f'[audit]\nobjects = "{trail}"\ndigest_seconds = 2\n[serve]\nprocesses = 1\n'

    async def run(release: Release, command: str) -> str:
        return succeeded(await trio.to_thread.run_sync(region.run, release, *command.split()))

    async def restart_all(release: Release, hold: int | None) -> None:
        for name in NODES:
            assert (await region.until_status(name, lambda status: status.serving)).version == held
            region.hold(name, hold)
            if (name, release) == ("a1", Release.PREVIOUS):
                region.kill(name)  # Leaves its audit records to the older release.
            else:
                region.stop(name)
            region.start(name, release)
            await region.until_serves(name)
        for load in loads:
            await load.until_next_story()

    await region.found(Release.PREVIOUS, *NODES)
    await run(Release.PREVIOUS, "recovery-key create --shares 1/1 --shares-to shares")
    async with loaded(region) as loads:
        await restart_all(Release.TODAYS, held)
        await let_each_lead(region, loads)
        await region.lead("a1")
        (region.folder / "spare.toml").write_text(key_file_seal("spare"))
        for command in (
            "iam user create alice",
            "iam access-key create --user alice --save user.json",
            "iam role create reader --trusts user/alice",
            "iam assume-role reader --endpoints user.json --save session.json",
            "key create --alias alias/held",
            "backup create held.backup",
            "seal change --config a1/node.toml --add spare.toml --remove key-file",
        ):
            await run(Release.TODAYS, command)
        for release in (Release.PREVIOUS, Release.TODAYS):
            warnings = region.run(release, "status").stderr
            assert f"held in version {held} by hold_version on a1, b1, c1" in warnings
            assert all(fix in warnings for fix in FIXES)

        await restart_all(Release.PREVIOUS, None)
        await run(Release.PREVIOUS, "iam whoami --endpoints session.json")
        assert "alias/held" in await run(Release.PREVIOUS, "key list")
        await run(Release.PREVIOUS, "backup verify held.backup --decrypt --shares-file shares/share-1.txt")

        await restart_all(Release.TODAYS, held)
        (region.folder / "head").write_text(await run(Release.PREVIOUS, "audit head"))
        await run(Release.PREVIOUS, f"audit verify {trail} --head head")
        await restart_all(Release.TODAYS, None)
        await region.until_status("a1", lambda status: status.version == KNOWN.newest)
    await region.assert_equal_states()
    region.stop(*NODES)
    files = trail.glob("AWSLogs/*/CloudTrail/**/*.json.gz")
    records = [record for file in files for record in json.loads(gzip.decompress(file.read_bytes()))["Records"]]
    assert {"AssumeRole", "ChangeSeals"} <= {record["eventName"] for record in records}
    assert not [record["eventName"] for record in records if "minimal" in record["additionalEventData"]["keycluster"]]
