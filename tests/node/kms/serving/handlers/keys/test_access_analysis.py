"""The work of one page of GetKeyAccess doesn't grow with the number of principals and grants."""

import time

import pytest

from keycluster.cluster.wire import access
from keycluster.cluster.wire import operations as wire
from tests.support.full import FULL
from tests.support.policy_region import ROOT, PolicyRegion, allow, policy

USERS = 4_000 if FULL else 300


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_many_principals_are_listed_once_each_in_bounded_pages():
    region = PolicyRegion()
    key, expected = region.key(), {ROOT}
    for number in range(USERS):
        condition = {"StringEquals": {"kms:EncryptionContext:tenant": str(number)}}
        user = region.user(f"user{number}", allow("kms:Encrypt", Condition=condition))
        foreign = f"arn:aws:iam::{700_000_000_000 + number}:root"
        expected |= {user.principal, foreign}
        for grantee in (user.principal, foreign):
            region.ask(wire.CreateGrantRequest(key_id=key, grantee_principal=grantee, operations=("Decrypt",)))
    marker, pages, seconds = None, [], []
    while marker is not None or not pages:
        began = time.process_time()
        pages.append(region.ask(access.GetKeyAccessRequest(key_id=key, marker=marker)))
        seconds.append(time.process_time() - began)
        marker = pages[-1].next_marker
    seconds.sort()
    print(
        f"{len(pages)} pages; CPU {sum(seconds):.2f} s, median {seconds[len(pages) // 2]:.4f}, most {seconds[-1]:.4f}"
    )
    rows = [row for page in pages for row in page.principals]
    decrypting = [row.principal for row in rows if any("kms:Decrypt" in one.actions for one in row.access)]
    assert sorted(decrypting) == sorted(expected)
    assert max(len(page.principals) for page in pages) < 100


@pytest.mark.parametrize("extra", ["kms:DescribeKey", "kms:ListResourceTags", "kms:PutKeyPolicy"])
def test_the_reports_reveal_tags_only_to_a_caller_that_can_learn_them_anyway(extra):
    region, tagged = PolicyRegion(), {"StringLike": {"aws:ResourceTag/customer": "ac*"}}
    reader = region.user("reader", allow(["keycluster:*", "kms:GetKeyPolicy", "kms:ListGrants", extra]))
    stored = allow("kms:*", ROOT), allow("kms:Encrypt", reader.principal, Condition=tagged)
    proposed = policy(allow(["kms:Decrypt", "kms:PutKeyPolicy"], reader.principal, Condition=tagged))
    call = access.RecordedCall(account=reader.account, principal_id=reader.identity, action_name="kms:Encrypt")

    def reports(customer):
        key = region.key(*stored, tags=(wire.Tag(tag_key="customer", tag_value=customer),))
        now = region.ask(access.GetKeyAccessRequest(key_id=key), reader)
        preview = region.ask(access.PreviewKeyPolicyRequest(key_id=key, policy=proposed), reader)
        calls = region.ask(access.PreviewKeyPolicyRequest(key_id=key, policy=proposed, calls=(call,)), reader).calls
        return now.principals, preview.changes, preview.locks_out_caller, calls

    differences = [one != other for one, other in zip(reports("acme"), reports("globex"), strict=True)]
    assert differences == [extra != "kms:DescribeKey"] * 4
