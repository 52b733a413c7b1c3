"""Each account has one digest chain, across leader changes and crashes."""

import json
from datetime import timedelta
from typing import Any

import pytest
import trio

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.types import SECOND, NodeId
from keycluster.node.common.object_stores.directory_store import METADATA_SUFFIX
from keycluster.node.kms.audit.digests import writer
from keycluster.node.kms.audit.digests.content import TrailPlace
from keycluster.node.kms.config import DELIVER_SECONDS_MAX
from keycluster.trail.checking.trail import SIGNED_WITHIN
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.node.kms.audit.digests.signed_region import HOUR_S, CountingStore, Killed, SignedRegion, files_in

DAY_S = 24 * HOUR_S
BEGINS_AT, STEPS = 4, 10
"""The node may die before and after it makes the key, stores that, begins a digest, stores and ends it."""


async def test_digest_is_made_once_an_hour_for_accounts_with_new_files() -> None:
    """None is created before the hour is over, or for an account without new files."""
    region = SignedRegion()
    region.announce(1, 2)
    region.announce(3, account=OTHER_ACCOUNT)
    await region.maker().look()
    assert region.store.objects == {}
    region.machine.pass_time(HOUR_S)
    await region.maker().look()
    assert [digest["awsAccountId"] for digest in region.store.digests()] == [ACCOUNT, OTHER_ACCOUNT]
    region.announce(4)
    region.machine.pass_time(3 * HOUR_S)
    await region.maker().look()
    first, second, _ = region.store.digests()
    assert files_in([first, second]) == ["AWSLogs/1.json.gz", "AWSLogs/2.json.gz", "AWSLogs/4.json.gz"]
    assert second["previousDigestS3Object"] == first["digestS3Object"]
    assert second["digestStartTime"] == first["digestEndTime"]
    proposed = len(region.consensus.proposed)
    await region.maker().look()
    assert len(region.consensus.proposed) == proposed


async def test_file_is_signed_before_verification_expects_it_whatever_the_period() -> None:
    region = SignedRegion()
    maker = region.maker(every_s=DAY_S)
    region.machine.pass_time(DAY_S - region.machine.time // SECOND % DAY_S)
    region.announce(1)
    region.machine.pass_time(writer.EVERY_S_MAX - 2)
    await maker.look()
    assert region.store.objects == {}
    region.machine.pass_time(2)
    await maker.look()
    assert files_in(region.store.digests()) == ["AWSLogs/1.json.gz"]
    assert timedelta(seconds=DELIVER_SECONDS_MAX + writer.EVERY_S_MAX + 120) < SIGNED_WITHIN


async def test_digests_stay_hourly_while_cluster_time_stands_still(autojump_clock: Any) -> None:
    """Cluster time stands still after a majority's clocks were set back."""
    region = SignedRegion()
    maker = region.maker()
    for number in (1, 2):
        region.announce(number)
        await maker.look()
        await trio.sleep(HOUR_S - 1)
        await maker.look()
        assert len(region.store.digests()) == number - 1
        await trio.sleep(2 * writer.LOOK_EVERY_S)
        await maker.look()
    first, second = region.store.digests()
    assert (files_in([first]), files_in([second])) == (["AWSLogs/1.json.gz"], ["AWSLogs/2.json.gz"])
    assert first["digestEndTime"] == second["digestStartTime"] < second["digestEndTime"]


async def test_whoever_leads_next_makes_the_very_same() -> None:
    """The leader is killed at every step: before and after each command and each stored object."""

    async def run(kill_after: int | None) -> tuple[dict[str, Any], bool]:
        region = SignedRegion()
        region.store = CountingStore(region)
        region.announce(1, 2)
        region.machine.pass_time(HOUR_S)
        region.kill_after = kill_after
        was_killed = False
        try:
            await region.maker().look()
        except Killed:
            was_killed = True
            region.announce(3)  # Comes meanwhile, and is for the next one.
            await region.maker().look()
        return {name: content for name, content in region.store.objects.items() if "Digest" in name}, was_killed

    expected, _ = await run(None)
    assert len(expected) == 1
    for step in range(STEPS):
        made, was_killed = await run(step)
        assert was_killed
        assert len(made) == 1
        if step > BEGINS_AT:  # Otherwise the digest began after file 3 had come.
            assert made == expected, step
    assert not (await run(STEPS))[1]


async def test_follower_makes_none() -> None:
    """A leader that doesn't know the time creates none either."""
    region = SignedRegion()
    region.announce(1)
    region.machine.pass_time(HOUR_S)
    region.consensus.leader = NodeId("node-b")
    await region.maker().look()
    region.consensus.leader = region.context.node
    region.consensus.cluster_time = lambda: None  # type: ignore[method-assign]  # Of this one only.
    await region.maker().look()
    assert region.consensus.proposed == []


async def test_store_that_fails_or_hangs_is_tried_again(autojump_clock: Any) -> None:
    """Nothing is lost, and every wait has a timeout."""
    region = SignedRegion()
    region.announce(1)
    region.machine.pass_time(HOUR_S)
    region.store.failure = ObjectStoreFailed("the disk is full")
    await region.maker().look()

    class Hanging:
        async def create(self, name: str, content: bytes, *, metadata: object = None) -> None:
            await trio.sleep_forever()

    await region.maker(Hanging()).look()  # type: ignore[arg-type]  # It never gets to the metadata.
    assert trio.current_time() >= writer.STORE_S
    region.store.failure = None
    await region.maker().look()
    assert files_in(region.store.digests()) == ["AWSLogs/1.json.gz"]


async def test_name_that_another_file_has_is_left_to_it() -> None:
    """Write access to the store must not be enough to stop the chain."""
    region = SignedRegion()
    region.announce(1)
    region.machine.pass_time(HOUR_S)
    await region.maker().look()
    (name, _), *_ = [item for item in region.store.objects.items() if "Digest" in item[0]]
    taken = SignedRegion()
    taken.announce(1)
    taken.machine.pass_time(HOUR_S)
    taken.store.objects[name] = (b"planted", {})
    await taken.maker().look()
    await taken.maker().look()
    taken.store.objects.pop(name)
    assert files_in(taken.store.digests()) == ["AWSLogs/1.json.gz"]


async def test_chain_goes_on_in_another_bucket() -> None:
    """A digest that was started for the old bucket is restarted."""
    region = SignedRegion()
    region.announce(1)
    region.machine.pass_time(HOUR_S)
    await region.maker().look()
    region.announce(2)
    region.machine.pass_time(HOUR_S)
    region.store.failure = ObjectStoreFailed("gone")
    await region.maker().look()
    region.store.failure = None
    await region.maker(place=TrailPlace("bucket", "kms/")).look()
    first, second = region.store.digests()
    assert (second["digestS3Bucket"], second["digestS3Object"][:12]) == ("bucket", "kms/AWSLogs/")
    assert second["previousDigestS3Bucket"] == first["digestS3Bucket"] == "keycluster"


async def test_many_files_get_several_digests_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each names as many as one command may delete."""
    from keycluster.cluster.state_machine.audit import digests

    monkeypatch.setattr(digests, "FILES_PER_DIGEST_MAX", 3)
    region = SignedRegion()
    region.announce(*range(8))
    region.machine.pass_time(HOUR_S)
    await region.maker().look()
    assert [len(digest["logFiles"]) for digest in region.store.digests()] == [3, 3, 2]


async def test_run_looks_again_and_again(autojump_clock: Any) -> None:
    """It polls until it is cancelled."""
    region = SignedRegion()
    region.announce(1)
    region.machine.pass_time(HOUR_S)
    async with trio.open_nursery() as nursery:
        await nursery.start(region.maker().run)
        await trio.sleep(1.5 * writer.LOOK_EVERY_S)
        nursery.cancel_scope.cancel()
    assert len(region.store.digests()) == 1


async def test_bucket_gets_each_signature_as_an_object_too() -> None:
    """This includes an idle account's newest digest, which release 0.2.0 stored without its signature."""
    region, place = SignedRegion(), TrailPlace("bucket", "kms/")
    region.announce(1)
    region.announce(2, account=OTHER_ACCOUNT)
    region.machine.pass_time(HOUR_S)
    await region.maker(place=place).look()
    objects, expected = region.store.objects, dict(region.store.objects)
    beside = [name for name in objects if name.endswith(METADATA_SUFFIX)]
    assert len(beside) == 2
    for name in beside:
        assert json.loads(objects.pop(name)[0]) == objects[name.removesuffix(METADATA_SUFFIX)][1]
    await region.maker(place=place).look()
    assert objects == expected


@pytest.mark.parametrize("place", [writer.FOLDERS, TrailPlace("trail", "")], ids=["directory", "bucket"])
async def test_the_public_key_outlives_a_lifecycle_rule(place: TrailPlace) -> None:
    """It returns with the next digest. A bucket is never without it, even if no digest follows."""
    region = SignedRegion()
    maker, objects = region.maker(place=place), region.store.objects

    async def sign_a_day(number: int) -> None:
        region.announce(number)
        region.machine.pass_time(DAY_S)
        await maker.look()

    await sign_a_day(1)
    oldest = dict(objects)
    name = min((name for name in oldest if name.endswith(".pem")), key=len)
    await sign_a_day(2)
    for expired in oldest:
        del objects[expired]
    assert place == writer.FOLDERS or oldest[name] in objects.values()
    await sign_a_day(3)
    assert objects[name] == oldest[name]
