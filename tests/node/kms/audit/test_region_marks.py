"""A node marks the region's own directory of the trail, so that readers can tell an empty trail from a missing one."""

import pytest

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.node.kms.audit.region_marks import REGION_MARKS, RegionMarker
from keycluster.simulations.region.environment.objects import Outage, SimObjectStore


async def test_a_bucket_gets_one_mark_each_day_also_after_an_outage():
    store = SimObjectStore(1)
    marker = RegionMarker(store, "eu-1")
    first, second = (f"AWSLogs/111122223333/CloudTrail/eu-1/2026/12/0{day}/log.json.gz" for day in (1, 2))
    store.outage = Outage.REFUSES
    with pytest.raises(ObjectStoreFailed):
        await marker.mark([first])
    store.outage = None
    for files in ([], [first], [first, second]):
        await marker.mark(files)
    assert sorted(store.objects) == [f"{REGION_MARKS}eu-1/2026-12-0{day}.txt" for day in (1, 2)]
    store.outage = Outage.REFUSES
    await marker.mark([second])
