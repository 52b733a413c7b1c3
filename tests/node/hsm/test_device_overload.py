"""A member whose device is slow, in virtual time. A model with a fixed time per call replaces the worker process."""

from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, HsmCode, MakeKey
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.common.settings.device import DeviceConfig
from keycluster.node.hsm.token.device import client
from keycluster.node.hsm.token.device.worker import SLICE_S
from keycluster.node.kms.serving.api.store_calls import USE_S_MAX
from tests.support.node.hsm.cluster_in_process import hsm_cluster

pytestmark = pytest.mark.virtual_time
KEY = b"k" * 16
ENCRYPT = Encrypt(KEY, b"data", b"")


@asynccontextmanager
async def slow_member(directory, monkeypatch, call_s):
    async def exchange(_process, calls, _seconds):
        served = calls[: 1 + int(2 * SLICE_S / call_s)]  # Half of the time is for decrypting back, after the slice.
        await trio.sleep(call_s * sum(bool(call.content) for call in served))
        return [call.content for call in served]

    monkeypatch.setattr(client, "_exchange", exchange)
    monkeypatch.setattr(client.Device, "_run_worker", lambda self, _: self._serve(SimpleNamespace(returncode=None), 1))
    device = DeviceConfig(directory / "module", "token", directory / "pin", timeout_seconds=3 + int(3 * call_s))
    async with hsm_cluster(directory, azs=()) as cluster:
        for az in "ab":
            await cluster.add(az, device=device)
        await cluster.until_all_serve()
        await cluster.running[0].sharing.set_device_key(DeviceKey("k", bytes(16)), entropy=cluster.environment.entropy)
        await cluster.running[0].keys.make(MakeKey(KEY), b"")
        async with cluster.link(0) as link:
            yield link


async def ask_as_region(link, requests):
    """Resends with twice the timeout, as `StoreCalls` does."""
    for attempt in range(5):
        try:
            return await link.ask_all(requests, deadline=trio.current_time() + USE_S_MAX * 2**attempt)
        except LinkLost:
            continue
    raise AssertionError("no response")


@pytest.mark.parametrize(("call_s", "callers", "frame"), [(0.22, 40, 1), (0.22, 2, 32), (0.03, 100, 1), (1.5, 6, 1)])
async def test_overload_is_throttled_and_keeps_most_of_the_rate(tmp_path, monkeypatch, call_s, callers, frame):
    async def call(number):
        await trio.sleep(number / callers)
        while True:
            for each in await ask_as_region(link, requests):
                outcomes[Content if isinstance(each, Content) else each.code] += 1

    outcomes, seconds = Counter(), max(5, 40 * call_s)
    async with slow_member(tmp_path, monkeypatch, call_s) as link:
        requests = ([ENCRYPT, Decrypt(KEY, (await link.ask(ENCRYPT, Content)).content, b"")] * frame)[:frame]
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for number in range(callers):
                    nursery.start_soon(call, number)
    assert outcomes[Content] > (0.8 if call_s < USE_S_MAX else 0.5) * seconds / call_s
    assert outcomes.keys() == {Content, HsmCode.THROTTLED}


@pytest.mark.parametrize("call_s", [1.2, 1.9, 2.5])
async def test_one_call_may_take_longer_than_the_first_timeout(tmp_path, monkeypatch, call_s):
    async with slow_member(tmp_path, monkeypatch, call_s) as link:
        for _ in range(5):
            assert [type(each) for each in await ask_as_region(link, [ENCRYPT])] == [Content]
