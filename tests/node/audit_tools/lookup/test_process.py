"""The helper process that serves searches and bills."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from keycluster.cluster.wire.trail import LookupEventsRequest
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
