"""The check of the audit trail demands a record for exactly the responses that were sent."""

import pytest
import trio
import trio.testing

from keycluster.cluster.schema.commands import Caller
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.gate import LOG_IN
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.simulations.region.region import ACCOUNT
from tests.support.simulations.region.quiet_region import in_region

CALLER = Caller(ACCOUNT, f"arn:aws:iam::{ACCOUNT}:root", "AKIA", 1, "a client")
ORIGIN = RequestOrigin("10.0.0.1")


@pytest.mark.parametrize("is_spool_lost", [False, True])
def test_only_a_sent_response_needs_its_record_after_a_crash(is_spool_lost):
    """A response is sent, and the node crashes while a later login still waits for its record's sync."""

    async def body(region):
        node = next(iter(region.nodes.values()))
        gate, sent = node.servers[0].gate, trio.Event()
        gate.pass_out([CallResult(0, "ListKeys", CALLER, None, None)], ORIGIN, lambda _: sent.set())
        await trio.testing.wait_all_tasks_blocked()  # The first sync has begun, so the login needs another.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(gate.try_record, LOG_IN, CALLER, ORIGIN)
            await sent.wait()
            node.crash()
            nursery.cancel_scope.cancel()
        spools = [] if is_spool_lost else [node]
        region.checks.audit.look(spools, region.objects.objects, region.view())
        return [failure.message.partition("without a record: ")[2] for failure in region.checks.failures]

    assert in_region(body) == (["[1]"] if is_spool_lost else [])
