"""The simulated bucket keeps its objects, and its outages look like a real store's."""

from typing import Any

import pytest
import trio

from keycluster.cluster.environment import Bucket, ObjectStoreFailed, ObjectTaken
from keycluster.simulations.region.environment.objects import REQUEST_S, SILENT_S, Outage, SimObjectStore


async def test_objects_stay_as_they_are(autojump_clock: Any) -> None:
    store = SimObjectStore(1)
    assert store.open(Bucket("trail")) is store
    await store.create("a", b"content", metadata={"signature": "x"})
    await store.create("a", b"content", metadata={"signature": "x"})
    with pytest.raises(ObjectTaken):
        await store.create("a", b"another", metadata={"signature": "x"})
    with pytest.raises(ObjectTaken):
        await store.create("a", b"content")
    assert {name: one.content for name, one in store.objects.items()} == {"a": b"content"}


@pytest.mark.parametrize(
    ("outage", "seconds", "created"),
    [(Outage.REFUSES, 0, {0}), (Outage.LOSES_ANSWERS, 0, {20}), (Outage.HANGS, SILENT_S, set(range(1, 20)))],
)
async def test_outages(autojump_clock: Any, outage: Outage, seconds: float, created: set[int]) -> None:
    """If the store doesn't respond, the object may or may not exist. A later retry succeeds."""
    store = SimObjectStore(1)
    store.outage = outage
    for number in range(20):
        began = trio.current_time()
        with pytest.raises(ObjectStoreFailed, match=outage):
            await store.create(str(number), b"content")
        assert trio.current_time() - began == pytest.approx(REQUEST_S + seconds)
    assert len(store.objects) in created
    assert store.suffered == {outage: 20}
    store.outage = None
    for number in range(20):
        await store.create(str(number), b"content")
    assert len(store.objects) == 20
