"""Tests in virtual time are reproducible and have a deadline."""

from itertools import count

import pytest
import trio

from keycluster.cluster.wire.hsm_applications import Attributes
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from tests.support.node.hsm.applications import application_cluster
from tests.support.node.hsm.custody import rotate
from tests.support.virtual_time import run_in_virtual_time


@pytest.mark.slow
def test_a_seed_determines_keys_and_timing(tmp_path):
    runs = count()

    async def scenario():
        async with application_cluster(tmp_path / str(next(runs))) as cluster:
            web = await cluster.user("web")
            await rotate(cluster.hsm)
            return await web.generate_key(KeyType.P256, Usage.SIGN, Attributes()), trio.current_time()

    first, again, other = (run_in_virtual_time(scenario, seed=seed) for seed in (1, 1, 2))
    assert first == again != other


def test_a_test_that_hangs_fails():
    with pytest.raises(trio.TooSlowError):
        run_in_virtual_time(trio.sleep_forever)


@pytest.mark.virtual_time
async def test_the_marker_selects_the_virtual_clock():
    assert trio.current_time() == 0
