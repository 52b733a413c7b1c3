"""Every later version restores and continues a release's archive.

The release had a bug planted in CreateGroup, so that command is void in each timeline. The current code could apply it,
and must still skip it.
"""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster import KeyClient, errors
from tests.support.region.archived_region import until_archived
from tests.support.stored.features import MESSAGE, TIMEOUT_S
from tests.support.stored.stored_region import (
    CA_FILE,
    ENDPOINTS,
    KEYCLUSTER,
    StoredRegion,
    newest_in_ci,
    recordings,
    runnable,
)
from tests.support.stored.timelines import ARCHIVE, USER, StoredTimeline, timelines_of
from tests.support.waiting import until

WITH_TIMELINES = recordings("timelines")
ACCOUNT = "111122223333"


@pytest.fixture(params=newest_in_ci(WITH_TIMELINES))
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    with runnable(WITH_TIMELINES[request.param], tmp_path) as unpacked:
        unpacked.set_clock(unpacked.packed_at)  # Two weeks later, the node may prune the release's objects.
        yield unpacked


async def check_state(client: KeyClient, timeline: StoredTimeline, *, without: StoredTimeline) -> None:
    opened = [await client.decrypt(ciphertext_blob=blob) for blob in timeline.ciphertexts]
    assert {each.plaintext for each in opened} == {MESSAGE}
    assert len({each.key_material_id for each in opened}) == len(opened)
    assert {key.key_arn for key in (await client.list_keys()).keys} == {each.key_id for each in opened}
    with pytest.raises((errors.AccessDeniedException, errors.InvalidCiphertextException)):
        await client.decrypt(ciphertext_blob=without.ciphertexts[-1])
    assert [user.user_name for user in (await client.iam.list_users()).users] == [USER]
    assert not (await client.iam.list_groups()).groups


@pytest.mark.parametrize(
    ("chosen", "other"), [("lost", "restored"), pytest.param("restored", "lost", marks=pytest.mark.nightly)]
)
async def test_timeline_is_restored_without_its_void_command(region: StoredRegion, chosen: str, other: str) -> None:
    timelines, (name,) = timelines_of(region), region.names
    timeline = getattr(timelines, chosen)
    shutil.rmtree(region.folder / name / "data")
    for file in (ENDPOINTS, CA_FILE):
        (region.folder / file).unlink()
    options = ("--config", region.config(name), "--account", ACCOUNT, "--endpoints", ENDPOINTS, *region.shares())
    region.run(*KEYCLUSTER, "region", "restore", timeline.path, *options)
    region.start()
    await region.serve()
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        await client.confirm_restore(revocations_repeated=True)
        await check_state(client, timeline, without=getattr(timelines, other))


async def test_node_resumes_archiving_and_finishes_the_rotation_that_waited(region: StoredRegion) -> None:
    timelines = timelines_of(region)
    region.start()
    await region.serve()
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        await check_state(client, timelines.restored, without=timelines.lost)
        old = (await client.decrypt(ciphertext_blob=timelines.restored.ciphertexts[-1])).key_material_id

        async def has_rotated() -> bool:
            new = await client.generate_data_key(key_id=timelines.waiting_key, key_spec="AES_256")
            return new.key_material_id != old

        await client.iam.create_group(group_name="void")
        await until(has_rotated, seconds_max=TIMEOUT_S, every=0.1)
        archived = (await until_archived(client)).backups.archive.archived_index
    reports = json.loads(region.run(*KEYCLUSTER, "backup", "verify", ARCHIVE, "--json"))["Timelines"]
    ends = {Path(report["Timeline"]).name: report["Restorable"][-1]["LastIndex"] for report in reports}
    assert ends.keys() == {Path(timeline.path).name for timeline in (timelines.lost, timelines.restored)}
    assert ends[Path(timelines.restored.path).name] >= archived
