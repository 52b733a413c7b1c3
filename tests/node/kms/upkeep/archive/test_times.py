"""Restoring to a time, after clocks that ran ahead have been corrected. Simulated machines."""

import pytest
import trio

from keycluster.cluster.schema.keys.records import KeyState, load_key
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.types import SECOND
from keycluster.node.kms.upkeep.archive.plan import Until
from keycluster.node.kms.upkeep.archive.times import AmbiguousTime
from tests.support.node.kms.archive_scene import ALONE, play, soon

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("hours", [2, 72])
def test_a_time_that_the_region_passed_twice_needs_an_index(hours):
    """After 72 hours, a snapshot has a wrong time too."""

    async def body(scene):
        (node,) = scene.region.up()
        key_id = await scene.caught_up()
        began = applied_time(scene.region.view())
        node.clock.jump_wall(hours * 3_600 * SECOND)
        await trio.sleep(15)
        await scene.caught_up()
        node.clock.jump_wall(-hours * 3_600 * SECOND)
        await soon(lambda: applied_time(scene.region.view()) < began + 3_000 * SECOND, 900)
        await scene.client.disable_key(key_id=key_id)
        await trio.sleep(10)
        point = applied_time(scene.region.view())
        await trio.sleep(10)
        await scene.caught_up()
        with pytest.raises(AmbiguousTime) as raised:
            await scene.replay(Until(time=point))
        for passage, state in zip(raised.value.passages, (KeyState.ENABLED, KeyState.DISABLED), strict=True):
            with await scene.replay(Until(passage.index)) as replay:
                assert load_key(replay.view, key_id).state is state

    play(body, shape=ALONE)
