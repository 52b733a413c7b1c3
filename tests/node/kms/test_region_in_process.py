"""What tests rely on when they stop a node of a `RegionInProcess`."""

import threading

import pytest
import trio
import trio.testing

from tests.support.node.kms.region_in_process import UNTIL_S, RegionInProcess, region_in_process


async def leave_running(region, name):
    """Leaves the node for the end of the region's block to stop."""


@pytest.mark.slow
@pytest.mark.parametrize("end", [RegionInProcess.stop, RegionInProcess.kill, leave_running])
@pytest.mark.parametrize("disk", ["objects_disk", "archive_disk"])
async def test_an_abandoned_write_does_not_outlive_its_node(tmp_path, end, disk):
    may_finish, finished = threading.Event(), threading.Event()

    def write():
        may_finish.wait(UNTIL_S)
        finished.set()

    async def release_after(ended):
        await ended.wait()
        await trio.testing.wait_all_tasks_blocked()
        may_finish.set()

    async with trio.open_nursery() as nursery:
        async with region_in_process(tmp_path) as region:
            await region.found("n0")
            running = region.running["n0"]
            with trio.move_on_after(0.1):
                await getattr(running.environment, disk).run(write)
            nursery.start_soon(release_after, running.ended)
            await end(region, "n0")
        assert finished.is_set()
