"""The helper process that serves searches and bills."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from keycluster.cluster.wire.trail import LookupEventsRequest
from keycluster.node.common.object_stores.s3_client import RequestRefused
from keycluster.node.kms.audit.lookup_messages import Search, Task
from keycluster.trail.lookup.process import Worker
from keycluster.trail.reading.buckets import BucketSource, event_loop


@pytest.mark.parametrize(("refusal", "code"), [("SlowDown", "ThrottlingException"), ("Broken", "KMSInternalException")])
def test_a_node_passes_on_its_stores_throttling(refusal, code):
    async def refuse(*_arguments, **_options):
        raise RequestRefused(refusal, 503 if refusal == "SlowDown" else 500)

    with ExitStack() as resources:
        worker, bucket = Worker(resources, 256 << 20), SimpleNamespace(folders=refuse, names=refuse, read=refuse)
        worker._source = BucketSource(bucket, resources.enter_context(event_loop()), patience_s=0)
        search = Search("111122223333", LookupEventsRequest(), now=1_800_000_000.0)
        assert worker.run(Task("r", b"", search, 256 << 20, 1.0, b"")).code == code
