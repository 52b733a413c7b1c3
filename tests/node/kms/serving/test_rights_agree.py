"""A node and `apply` decide alike, whatever the policies say."""

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.keys.lifecycle import EnableKey
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.cluster.wire.operations import Tag
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.node.kms.serving.statements import ALICE, IDENTITY_STATEMENTS, KEY_STATEMENTS, REGION
from tests.support.policy_region import allow, from_address, policy

APP = REGION.session("app")
CAROL = REGION.user("carol", allow("kms:*"), account=OTHER_ACCOUNT)
CALLERS = (REGION.root, ALICE, APP, CAROL, REGION.other_root)


OTHER_SOURCE = "203.0.113.1"


def at_node(key: str, caller: Caller) -> str:
    """The text of the refusal, if it is refused."""
    try:
        REGION.context.resolve(key, caller, action="kms:EnableKey")
    except AccessDeniedException as refused:
        return refused.message
    return ""


@settings(max_examples=60, deadline=None)
@given(
    st.lists(KEY_STATEMENTS, max_size=3),
    st.lists(IDENTITY_STATEMENTS, min_size=1, max_size=3),
    st.sampled_from(["192.0.2.1", "198.51.100.1"]),
)
def test_node_and_apply_agree(on_key: list[dict[str, Any]], own: list[dict[str, Any]], source: str) -> None:
    """Their error messages match too."""
    REGION.change(PutUserPolicy("alice", "own", policy(*own)))
    REGION.change(PutRolePolicy("app", "own", policy(*own)))
    key = REGION.key(*on_key, tags=(Tag(tag_key="Team", tag_value="alice"),))
    for known in CALLERS:
        caller = from_address(known, source)
        outcome = REGION.machine.apply(EnableKey(key), caller=caller)
        REGION.hear()
        assert outcome.error_message == at_node(key, caller)
        # The cached decision must not apply to the next request.
        at_node(key, from_address(known, OTHER_SOURCE, secure=False))
        assert outcome.error_message == at_node(key, caller)
