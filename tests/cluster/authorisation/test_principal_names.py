"""Renaming a policy's principals changes nothing else in it."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.authorisation.principal_names import with_renamed_principals
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException
from tests.support.policy_region import allow
from tests.support.policy_region import policy as policy_of

OLD, NEW = 'arn:aws:iam::123456789012:user/{"}/old', "arn:aws:iam::123456789012:user/\\/new"


def rename(arn: str) -> str:
    return NEW if arn == OLD else arn


@given(
    sid=st.text('{}[]":\\é') | st.just(OLD),
    element=st.sampled_from(["Principal", "NotPrincipal"]),
    are_lists=st.booleans(),
    indent=st.sampled_from([None, 2]),
    colon=st.sampled_from([":", " : ", "\n:"]),
)
def test_only_principals_change_and_the_layout_stays(sid, element, are_lists, indent, colon) -> None:
    def policy(arn: str) -> str:
        named = {"AWS": ["*", arn, arn] if are_lists else arn, "Service": OLD}
        statement = {"Sid": sid, element: named, "Resource": OLD, "Condition": {"Principal": {"AWS": OLD}}}
        document = {"Id": sid, "Statement": [statement, statement] if are_lists else statement}
        return json.dumps(document, indent=indent, separators=(",", colon))

    assert with_renamed_principals(policy(OLD), rename) == policy(NEW)
    escaped = policy(OLD).replace("AWS", "\\u0041WS").replace("/", "\\/")
    assert json.loads(with_renamed_principals(escaped, rename)) == json.loads(policy(NEW))
    assert with_renamed_principals(policy(OLD) + "}", rename) == policy(OLD) + "}"


def test_a_deleted_principals_id_is_rejected_with_advice() -> None:
    with pytest.raises(MalformedPolicyDocumentException) as error:
        read_new_policy(policy_of(allow("kms:*", "AIDA" + "A" * 17)), PolicyKind.KEY, KNOWN.newest)
    assert "deleted user or role" in error.value.explained
