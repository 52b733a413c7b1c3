"""A search through the API repeats a page while the audit store throttles its node."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import trio

from keycluster.client.trail_search import search_trail
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.cluster.wire.trail import LookupEventsRequest, LookupEventsResponse
from keycluster.node.audit.lookup_messages import Search, Task
from keycluster.node.audit_tools.lookup.process import Worker
from keycluster.node.audit_tools.reading.buckets import BucketSource, event_loop
from keycluster.node.object_stores.s3_client import RequestRefused


@pytest.mark.parametrize(("refusal", "code"), [("SlowDown", "ThrottlingException"), ("Broken", "KMSInternalException")])
def test_a_node_passes_on_its_stores_throttling(refusal, code):
    async def refuse(*_arguments, **_options):
        raise RequestRefused(refusal, 503 if refusal == "SlowDown" else 500)

    with ExitStack() as resources:
        worker, bucket = Worker(resources, 256 << 20), SimpleNamespace(folders=refuse, names=refuse, read=refuse)
        worker._source = BucketSource(bucket, resources.enter_context(event_loop()), patience_s=0)
        search = Search("111122223333", LookupEventsRequest(), now=1_800_000_000.0)
        assert worker.run(Task("r", b"", search, 256 << 20, 1.0, b"")).code == code


@pytest.mark.parametrize(("slow_s", "seconds", "ends"), [(90, 1e9, True), (300, 1e9, False), (90, 10, False)])
async def test_a_search_outlasts_throttling_within_its_own_time(autojump_clock, slow_s, seconds, ends):
    async def lookup_events(**_fields):
        if trio.current_time() < slow_s:
            raise ThrottlingException("Slow down.")
        return LookupEventsResponse(events=())

    search = search_trail(
        lambda _: SimpleNamespace(lookup_events=lookup_events), LookupEventsRequest(), seconds=seconds
    )
    if ends:
        await search
    else:
        with pytest.raises(ThrottlingException):
            await search
