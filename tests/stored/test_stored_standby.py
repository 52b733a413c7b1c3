"""A release's standby, quorum and keys that were taken back work in every later version."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster import KeyClient, errors
from tests.support.stored.features import MESSAGE, TIMEOUT_S
from tests.support.stored.standby import DAILY, MAIN, STANDBY, UNAPPROVED_CALL, expected_of
from tests.support.stored.stored_region import KEYCLUSTER, OFFICERS, StoredRegion, newest_in_ci, recordings, runnable
from tests.support.stored.timelines import ARCHIVE

WITH_STANDBY = recordings("standby")


@pytest.fixture(params=newest_in_ci(WITH_STANDBY))
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    with runnable(WITH_STANDBY[request.param], tmp_path) as unpacked:
        unpacked.set_clock(unpacked.packed_at)  # The open approval request lasts 30 minutes.
        unpacked.start()
        yield unpacked


async def check_decrypts(client: KeyClient, ciphertexts: list[bytes]) -> None:
    opened = [await client.decrypt(ciphertext_blob=blob) for blob in ciphertexts]
    assert {each.plaintext for each in opened} == {MESSAGE}
    assert len({each.key_material_id for each in opened}) == len(opened)


async def test_standby_takes_over_with_the_quorum_and_the_keys_that_were_taken_back(region: StoredRegion) -> None:
    expected = expected_of(region)
    await region.serve()
    for command in ("check-standby", "switchover"):
        region.run(*KEYCLUSTER, "region", command, STANDBY, "--endpoints", DAILY)
    region.end(MAIN)
    async with KeyClient(region.endpoints(STANDBY), timeout=TIMEOUT_S) as client:
        with pytest.raises(errors.DisabledException):
            await check_decrypts(client, expected.ciphertexts[expected.returned_key])
        await client.enable_key(key_id=expected.returned_key)
        for key in expected.ciphertexts.keys() - {expected.lost_key}:
            await check_decrypts(client, expected.ciphertexts[key])

        (taken_back,) = (kind for kind in (await client.describe_custody()).changes if kind.event == "TakeBackKey")
        assert [tuple(change.approved_by) for change in taken_back.changes] == [OFFICERS[:2]] * 2
        region.run_approved_in_region("region", "quorum", "collect", expected.open_request)
        await client.create_access_key(**UNAPPROVED_CALL)
        with pytest.raises(errors.ApprovalRequiredException):
            await client.create_access_key(**UNAPPROVED_CALL)


@pytest.mark.nightly
async def test_key_is_taken_back_from_the_timeline_before_the_rollback(region: StoredRegion) -> None:
    expected = expected_of(region)
    await region.serve()
    assert "forked from timeline" in region.run(*KEYCLUSTER, "backup", "verify", ARCHIVE)
    take_back = ("key", "take-back", ARCHIVE, expected.lost_key, "--yes", *region.shares())
    with pytest.raises(AssertionError, match="scope"):
        region.run(*KEYCLUSTER, *take_back, "--endpoints", DAILY)
    region.run_approved_in_region(*take_back)
    async with KeyClient(region.endpoints(), timeout=TIMEOUT_S) as client:
        await client.enable_key(key_id=expected.lost_key)
        await check_decrypts(client, expected.ciphertexts[expected.lost_key])
