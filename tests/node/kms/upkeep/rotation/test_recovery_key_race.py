"""Setting the recovery key while the domain key rotates."""

import pytest

from tests.support.node.kms.audit.audited_node import audited_node
from tests.support.node.kms.audit.calls import CALLS, AuditScene


@pytest.mark.slow
def test_a_new_domain_key_does_not_fail_the_request(tmp_path):
    """A request is nearly always in flight, so one is built before the rotation and applied after it."""
    with audited_node(tmp_path) as node:
        request = CALLS["SetRecoveryKey"](AuditScene(node)).request
        node.ask(node.operator, "RotateDomainKey")
        while len(node.ask(node.operator, "DescribeRotation")["DomainKeys"]) < 2:
            assert node.call(node.operator, "SetRecoveryKey", **request).code == ""
