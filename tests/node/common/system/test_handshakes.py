"""A port's TLS handshakes get a bounded share of time, which source addresses share equally."""

import threading
from collections import Counter
from functools import partial
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from keycluster.node.common.system import handshakes
from keycluster.node.common.system.handshakes import (
    IN_USE_SECONDS,
    LOOP_SHARE,
    TURN_SECONDS,
    HalfOpenConnections,
    HandshakeScheduler,
    source_of,
)
from keycluster.node.common.system.ready_sockets import Traffic
from tests.support.node.kms.serving.api.turn_meter import TurnMeter

STEP_S = 0.0004


class Port:
    """A scheduler whose steps take CPU time by a meter's clock. It runs none until `finish`."""

    def __init__(self, nursery, monkeypatch):
        self.scheduler, self.traffic, self.meter, self.order = HandshakeScheduler(), Traffic(), TurnMeter(), []
        self._nursery, self._left, self._is_running = nursery, 0, False
        monkeypatch.setattr(handshakes, "thread_time", self.meter.now)

    def step(self, source, seconds):
        self.order.append(source)
        self.meter.spend(seconds)

    def queue(self, source, seconds, count=1, kind="short", *, name=None, has_begun=False):
        self._left += count
        for _ in range(count):
            step = partial(self.step, name or source, seconds)
            getattr(self.scheduler, kind).put(source, step, self._resume, has_begun=has_begun)

    def _resume(self, error):
        assert error is None
        self._left -= 1

    async def finish(self, *, beside_traffic=False):
        """Runs all queued steps. Returns the seconds that this took."""
        await wait_all_tasks_blocked()
        began = trio.current_time()
        if not self._is_running:
            self._is_running = True
            self._nursery.start_soon(self.scheduler.run, self.traffic)
        with trio.fail_after(60):
            while self._left:
                self.traffic.reads[0] += beside_traffic
                await trio.sleep(0.001)
        return trio.current_time() - began


@pytest.fixture
async def port(nursery, monkeypatch):
    return Port(nursery, monkeypatch)


@pytest.mark.parametrize("kind", ["short", "long"])
async def test_sources_share_time_and_not_steps(port, kind):
    port.queue("costly", 10, 3, kind)
    port.queue("cheap", 1, 15, kind)
    await port.finish()
    assert port.order == ["costly", *10 * ["cheap"], "costly", *5 * ["cheap"], "costly"]


async def test_a_handshake_that_has_begun_goes_first(port):
    port.queue("a", 1, 3)
    port.queue("a", 1, name="begun", has_begun=True)
    await port.finish()
    assert port.order == ["begun", "a", "a", "a"]


async def test_the_newest_step_of_a_backlog_goes_first(port, monkeypatch):
    monkeypatch.setattr(handshakes, "monotonic", port.meter.now)
    for name in ("first", "second", "third", "fourth"):
        port.queue("a", 2 * handshakes.BACKLOG_SECONDS, name=name)
    port.queue("b", 0, 1)
    await port.finish()
    assert port.order == ["first", "b", "fourth", "third", "second"]


def test_queued_hellos_neither_lift_the_limit_nor_hide_the_largest_source():
    half_open, aborted = HalfOpenConnections(3), []

    def add(address):
        connection = Mock(source=source_of(address), abort=partial(aborted.append, address))
        half_open.add(connection)
        return connection

    for number in range(10):
        half_open.note_queued(add(f"10.0.1.{number}:1"))
    for number in range(4):
        add(f"10.0.0.1:{number}")
    half_open.evict()
    assert aborted == ["10.0.0.1:0", "10.0.0.1:1"]
    assert (len(half_open), half_open.evicted) == (12, 2)


async def test_an_idle_source_saves_up_no_time(port):
    port.queue("busy", 1, 50)
    await port.finish()
    port.order.clear()
    for source in ("idle", "busy") * 10:
        port.queue(source, 1)
    await port.finish()
    assert Counter(port.order[:10])["busy"] >= 4


async def test_a_turn_of_the_event_loop_runs_few_steps(port):
    port.queue("a", STEP_S, 100)
    with port.meter.running():
        await port.finish()
    assert port.meter.longest <= TURN_SECONDS + STEP_S


async def test_steps_are_paced_only_beside_established_connections(port, autojump_clock):
    port.queue("a", STEP_S, 1_000)
    assert await port.finish(beside_traffic=True) == pytest.approx(1_000 * STEP_S / LOOP_SHARE, rel=0.05)
    await trio.sleep(2 * IN_USE_SECONDS)
    port.traffic.reads[0] += 1
    port.queue("a", STEP_S, 2)
    assert await port.finish() == 0, "one handshake doesn't wait"
    await trio.sleep(2 * IN_USE_SECONDS)
    port.queue("a", STEP_S, 1_000)
    assert await port.finish() == 0


async def test_a_withdrawn_step_never_runs_and_an_error_reaches_its_handshake_on_the_event_loop(port):
    queue, resumed, gone = port.scheduler.long, [], partial(port.step, "gone", 1)
    queue.put("gone", gone, resumed.append)
    queue.withdraw("gone", gone)
    queue.put("a", lambda: 1 / 0, lambda error: resumed.append((type(error), threading.current_thread())))
    port.queue("a", 1, kind="long")
    await port.finish()
    assert (resumed, port.order) == ([(ZeroDivisionError, threading.main_thread())], ["a"])


async def test_the_time_of_few_sources_is_remembered(port, monkeypatch):
    monkeypatch.setattr(handshakes, "SOURCES_REMEMBERED", 5)
    for number in range(20):
        port.queue(f"10.0.0.{number}", 1, 1)
    await port.finish()
    assert (len(port.order), len(port.scheduler.short._used)) == (20, 5)


def test_an_ipv6_network_is_one_source():
    assert source_of("[2001:db8::1]:1") == source_of("[2001:db8::2%eth0]:2") != source_of("[2001:db8:0:1::1]:1")
    assert source_of("10.0.0.1:1") == source_of("10.0.0.1:2") != source_of("10.0.0.2:1")
