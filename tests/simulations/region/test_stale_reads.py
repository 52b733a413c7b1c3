"""A node without a lease refuses operators' reads, because its state may be stale (contracts 2 and 3)."""

import pytest
import trio

from keycluster.cluster.wire.errors import KmsError
from keycluster.simulations.region.region import ACCOUNT
from tests.support.simulations.region.quiet_region import in_region
from tools.client_methods import CHANGE_NOTHING

ABOUT_THE_NODE = {"NodeStatus", "ReadBackup"}
"""NodeStatus must work in an outage, so it reports the node's own view, which may be stale. ReadBackup returns parts of
a backup that the node has already made."""
ARGUMENTS = {
    "DescribeAccount": {"account": ACCOUNT},
    "FindKeys": {"references": ("alias/app",)},
    "GetApprovalRequest": {"approval_request_id": "00" * 16},
    "PreviewGuardrail": {"policy": '{"Statement": {"Effect": "Deny", "Action": "kms:Sign", "Resource": "*"}}'},
    "ListAccountDependents": {"account": ACCOUNT},
    "SignAccountStatement": {"account": ACCOUNT},
    "ListGrantsMadeBy": {"access_key_id": "AKIA" + "A" * 16},
    "ListRelatedKeys": {"related_region": "other-1"},
}


@pytest.mark.parametrize("operation", sorted(CHANGE_NOTHING - ABOUT_THE_NODE))
def test_a_node_that_is_cut_off_refuses_the_read(operation):
    async def body(region):
        lonely, *others = region.nodes.values()
        for other in others:
            region.network.links.cut(lonely.name, other.name)
            region.network.links.cut(other.name, lonely.name)
        with trio.fail_after(10):
            await region.until(lambda: not lonely.serves)
        with pytest.raises(KmsError) as refusal:
            await region.ask(lonely, operation, **ARGUMENTS.get(operation, {}))
        assert refusal.value.retryable

    in_region(body)
