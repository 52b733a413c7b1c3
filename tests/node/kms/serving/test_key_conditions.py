"""A Deny on a key's tag stops every operation on that key."""

import pytest

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.node.kms.serving.registry import request_type
from tests.support.policy_region import PolicyRegion, allow, code_of, deny
from tests.support.usual_requests import fitting_key, in_memory, usual_request

ON_KEYS = {name for name, one in OPERATIONS.items() if one.key_states is not None} - {
    "ListAliases",  # As at AWS, its resource is `*`, even with a KeyId.
    "GetKeyAccess",  # These two need a real node: test_key_access.py.
    "PreviewKeyPolicy",
}


class ConditionRegion(PolicyRegion):
    """Takes requests by name, as `in_memory` sends them."""

    def ask(self, operation, /, caller=None, **fields):
        return super().ask(request_type(OPERATIONS[operation])(**fields), caller)


@pytest.mark.parametrize("operation", sorted(ON_KEYS))
def test_a_deny_on_a_tag_applies(operation):
    region = ConditionRegion()
    of_prod = {"StringEquals": {"aws:ResourceTag/env": "prod"}}
    user = region.user("dev", allow("*"), deny("*", Condition=of_prod))
    as_root, as_user, codes = in_memory(region), in_memory(region, user), {}
    for env in ("test", "prod"):
        key = fitting_key(as_root, operation)
        as_root("TagResource", KeyId=key, Tags=[{"TagKey": "env", "TagValue": env}])
        codes[env] = code_of(as_user, operation, **usual_request(as_root, operation, key))
    assert codes["test"] != codes["prod"] == AccessDeniedException.code
