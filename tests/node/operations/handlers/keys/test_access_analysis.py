"""The work of one page of GetKeyAccess doesn't grow with the number of principals and grants."""

import time

import pytest

from keycluster.cluster.wire import access
from keycluster.cluster.wire import operations as wire
from tests.support.full import FULL
from tests.support.policy_region import ROOT, PolicyRegion, allow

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
