"""Quotas: no account can take all of a limit."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.common.concurrency.quota import ACCOUNT_PART, AccountQuota


def test_account_alone_has_its_share_and_no_more() -> None:
    """This holds even without other accounts, since an allocation can't be taken back."""
    quota = AccountQuota(8)
    quota.enter("a")
    quota.enter("a")
    with pytest.raises(ThrottlingException):
        quota.enter("a")
    quota.enter("b")
    quota.leave("a")
    quota.enter("a")
    assert (quota.held_by("a"), quota.held_by("b"), quota.count) == (2, 1, 3)


def test_the_smallest_share_is_one() -> None:
    """A share of zero would block every account."""
    quota = AccountQuota(1)
    quota.enter("a")
    with pytest.raises(ThrottlingException):
        quota.enter("b")


@given(st.integers(1, 100), st.lists(st.tuples(st.sampled_from("abcdef"), st.integers(1, 30), st.booleans())))
def test_quota_against_plain_sums(limit: int, steps: list[tuple[str, int, bool]]) -> None:
    """Usage never exceeds the limit or an account's share, and accounts that hold nothing are forgotten."""
    quota, held = AccountQuota(limit), dict.fromkeys("abcdef", 0)
    for account, amount, enters in steps:
        if enters:
            fits = held[account] + amount <= max(1, limit // ACCOUNT_PART) and sum(held.values()) + amount <= limit
            if fits:
                quota.enter(account, amount)
                held[account] += amount
            else:
                with pytest.raises(ThrottlingException):
                    quota.enter(account, amount)
        elif held[account] >= amount:
            quota.leave(account, amount)
            held[account] -= amount
        assert quota.count == sum(held.values())
        assert {account: quota.held_by(account) for account in held} == held
