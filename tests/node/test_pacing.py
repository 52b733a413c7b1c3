"""Background scans leave most of the event loop's time to other work, however slow the node is."""

import pytest
import trio

from keycluster.node.multi_region.monitor import PAGE_KEYS, ProblemMonitor
from keycluster.node.pacing import Pacer
from tests.support.context_on_memory import MemoryState


@pytest.mark.parametrize(("page_s", "pause_s"), [(0, 0.02), (0.005, 0.02), (0.2, 0.6)])
async def test_pause_grows_with_the_time_that_a_page_took(autojump_clock, page_s, pause_s):
    pacer = Pacer(0.02)
    with pacer:
        autojump_clock.jump(page_s)
    await trio.sleep(10)  # A wait for another region isn't work.
    began = trio.current_time()
    await pacer.pause()
    assert trio.current_time() - began == pytest.approx(pause_s)


async def test_slow_node_spends_a_quarter_of_its_time_on_checking_related_keys(monkeypatch, autojump_clock):
    monkeypatch.setattr(ProblemMonitor, "_check_page", lambda *_: autojump_clock.jump(1))
    await ProblemMonitor(MemoryState(), "here")._check(b"%d" % number for number in range(2 * PAGE_KEYS))
    assert trio.current_time() == pytest.approx(8)
