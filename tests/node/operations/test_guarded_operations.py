"""Every operation of a tenant obeys the guardrail and a suspension (decisions/accounts.md, A3 and A8)."""

import pytest

from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.api.route import Route
from keycluster.node.operations.handlers.audit.trails import TRAIL_HANDLERS
from tests.support.node.audit.audited_node import OWNER, audited_node
from tests.support.node.audit.calls import CALLS, Scene
from tests.support.policy_region import deny, policy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
OF_TENANTS = [name for name, operation in OPERATIONS.items() if operation.plane is not Plane.OPERATOR]
ONLY_IN_AWS_API = ("DescribeTrails", "ListPublicKeys")


def trail_route(name):
    operation, request, handler = next(each for each in TRAIL_HANDLERS if each[0].name == name)
    return operation, handler, lambda _: request()


def test_every_operation_is_denied(tmp_path):
    found = {}
    with audited_node(tmp_path) as node:
        scene = Scene(node)
        node.admin(OWNER)
        dispatch = node.server.dispatch
        for name in ONLY_IN_AWS_API:  # `call` uses the native routes.
            dispatch.native_routes[name] = Route(*trail_route(name))
        for name in (*OF_TENANTS, *ONLY_IN_AWS_API):
            request = {} if name in ONLY_IN_AWS_API else CALLS[name](scene).request
            scene.operate("SetGuardrail", Policy=policy(deny("*")))
            found[name, "guardrail"] = node.call(scene.root, name, **request).code
            scene.operate("SetGuardrail", Policy="")
            scene.operate("SuspendAccount", Account=OWNER)
            found[name, "suspension"] = node.call(scene.root, name, **request).code
            scene.operate("ResumeAccounts", Accounts=[OWNER])
    assert {at: code for at, code in found.items() if code != "AccessDeniedException"} == {
        ("sts:GetCallerIdentity", "guardrail"): "",
        ("ListNodes", "guardrail"): "",
    }
