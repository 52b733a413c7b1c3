"""Background scans leave most of the event loop's time to other work, however slow the node is."""

from types import SimpleNamespace

import pytest
import trio

from keycluster.node.common.concurrency.pacing import (
    PAUSE_S_MAX,
    RESPONSE_DELAY_S_MAX,
    paced_response,
    pause_scan,
    scan_page,
)
from keycluster.node.kms.upkeep.multi_region import messages, receiver, replicator
from keycluster.node.kms.upkeep.multi_region.monitor import PAGE_KEYS, ProblemMonitor
from tests.support.context_on_memory import MemoryState


@pytest.mark.parametrize(("page_s", "pause_s"), [(0, 0.02), (0.005, 0.02), (0.2, 0.6), (120, PAUSE_S_MAX)])
async def test_pause_grows_with_the_time_that_a_page_took(autojump_clock, page_s, pause_s):
    with scan_page():
        autojump_clock.jump(page_s)
    await pause_scan(0.02)
    assert trio.current_time() == pytest.approx(page_s + pause_s)


@pytest.mark.parametrize(("scans", "page_s"), [(4, 0.1), (8, 0.25)])
async def test_scans_share_a_quarter_of_the_time(autojump_clock, scans, page_s):
    async def scan():
        for _ in range(10):
            with scan_page():
                autojump_clock.jump(page_s)
            await pause_scan(0.02)

    async with trio.open_nursery() as nursery:
        for _ in range(scans):
            nursery.start_soon(scan)
    assert trio.current_time() == pytest.approx(4 * scans * 10 * page_s)


async def test_slow_node_paces_its_checks_of_related_keys(monkeypatch, autojump_clock):
    monkeypatch.setattr(ProblemMonitor, "_check_page", lambda *_: autojump_clock.jump(0.25))
    await ProblemMonitor(MemoryState(), "here")._recheck(b"%d" % number for number in range(2 * PAGE_KEYS))
    assert trio.current_time() == pytest.approx(2)


@pytest.mark.parametrize("message", [messages.Compare(()), messages.ListKeys("")], ids=["comparison", "key list"])
async def test_slow_node_paces_another_regions_scan(monkeypatch, autojump_clock, message):
    def slow_page(*_):
        autojump_clock.jump(0.25)
        return messages.Differences(())

    monkeypatch.setattr(receiver, "differences", slow_page)
    monkeypatch.setattr(messages, "key_list", slow_page)
    responder = receiver.KeyReceiver(node="n1", consensus=SimpleNamespace(view=None), keyring=None, entropy=None)
    for _ in range(2):
        await responder.respond(SimpleNamespace(record=None, peer=None), messages.encode(message))
    assert trio.current_time() == pytest.approx(2)


async def test_other_scans_do_not_make_a_links_call_time_out(autojump_clock):
    for _ in range(10):
        with scan_page():
            autojump_clock.jump(0.5)
    began = trio.current_time()
    await paced_response(lambda: None)
    assert trio.current_time() - began == pytest.approx(RESPONSE_DELAY_S_MAX)
    await pause_scan()
    assert trio.current_time() == pytest.approx(4 * 10 * 0.5)


async def test_other_regions_scans_leave_no_pause_for_local_ones(autojump_clock):
    async def scan():
        for _ in range(20):
            await paced_response(lambda: autojump_clock.jump(0.25))

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(scan)
    ended = trio.current_time()
    await pause_scan()
    assert trio.current_time() == ended


async def test_failed_responses_do_not_add_up_to_a_long_pause(autojump_clock):
    def failing_page():
        autojump_clock.jump(0.25)
        raise OSError("bad sector")

    for _ in range(20):
        with pytest.raises(OSError, match="bad sector"):
            await paced_response(failing_page)
    ended = trio.current_time()
    await pause_scan()
    assert trio.current_time() - ended == pytest.approx(RESPONSE_DELAY_S_MAX)


async def test_slow_node_paces_its_own_comparison(monkeypatch, autojump_clock):
    following = {"": "second", "second": "third", "third": ""}

    def slow_page(view, link, peer, after):
        autojump_clock.jump(0.25)
        return SimpleNamespace(request=messages.Compare(()), to_exchange=lambda _: [], next=following[after])

    monkeypatch.setattr(replicator, "page_after", slow_page)
    sender = replicator.KeyReplicator(node="n1", consensus=SimpleNamespace(view=None), keyring=None, entropy=None)
    assert await sender._compare(SimpleNamespace(link=SimpleNamespace(record=None, peer=None)))
    assert trio.current_time() == pytest.approx(2.25)
