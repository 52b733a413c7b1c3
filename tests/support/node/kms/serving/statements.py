"""Hypothesis strategies for statements of key and identity policies."""

from typing import Any

from hypothesis import strategies as st

from tests.support.context_on_memory import ACCOUNT
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion

REGION = PolicyRegion()
ALICE = REGION.user("alice")

CONDITIONS: tuple[dict[str, Any], ...] = (
    {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}},
    {"Bool": {"aws:SecureTransport": "false"}},
    {"StringEquals": {"aws:ResourceTag/Team": "${aws:username}"}},
    {"StringLike": {"aws:PrincipalArn": "*:role/*"}},
    {"StringNotEquals": {"kms:KeyOrigin": "AWS_KMS"}},
    {"Null": {"aws:TokenIssueTime": "true"}},
    {"DateLessThan": {"aws:CurrentTime": "2000-01-01T00:00:00Z"}},
)
IDENTITY_STATEMENTS = st.fixed_dictionaries(
    {
        "Effect": st.sampled_from(["Allow", "Allow", "Deny"]),
        "Action": st.sampled_from(["kms:*", "kms:Enable*", "kms:EnableKey", "kms:Encrypt"]),
        "Resource": st.sampled_from(["*", "arn:aws:kms:*:*:key/*", "arn:aws:kms:*:*:key/0*"]),
    },
    optional={"Condition": st.sampled_from(CONDITIONS)},
)
WHO = st.sampled_from([ROOT, ROOT, OTHER_ROOT, ALICE.principal, f"arn:aws:iam::{ACCOUNT}:role/app", "*"])
KEY_STATEMENTS = st.builds(lambda statement, who: {**statement, "Principal": {"AWS": who}}, IDENTITY_STATEMENTS, WHO)
