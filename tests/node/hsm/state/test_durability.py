"""The rule for durable revocations, and its counterpart for members that are cut off."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.node.hsm.state.durability import is_cut_off, is_durable


def cluster(members):
    """A member's name begins with its AZ."""
    return {node: node[0] for node in members.split()}


@pytest.mark.parametrize(
    ("members", "missing", "expected"),
    [
        ("a", "", True),
        ("a1 a2", "", True),
        ("a1 a2 a3", "a3", False),
        ("a b", "b", False),
        ("a b c", "c", True),
        ("a1 a2 b", "b", False),
        ("a1 a2 b", "a2", True),
        ("", "", False),
    ],
)
def test_an_update_needs_two_azs_or_all_members(members, missing, expected):
    assert is_durable(cluster(members), missing=missing.split()) is expected


@pytest.mark.parametrize(
    ("members", "unheard", "expected"),
    [
        ("a", "", False),
        ("a b", "b", True),
        ("a b c", "c", False),
        ("a b c", "b c", True),
        ("a b c d", "c d", True),
        ("a1 a2 b", "b", True),
        ("a1 a2 b", "a2", False),
        ("a1 a2 a3", "a3", True),
    ],
)
def test_a_member_is_cut_off_if_the_unheard_members_can_do_without_it(members, unheard, expected):
    assert is_cut_off(cluster(members), unheard=unheard.split()) is expected


@given(st.lists(st.sampled_from("abc"), min_size=1, max_size=6), st.sets(st.integers(1, 5)), st.sampled_from("abc-"))
def test_a_member_that_is_not_cut_off_hears_a_holder_of_every_durable_update(zones, silent, removed_az):
    azs = dict(enumerate(zones))
    unheard = silent & azs.keys()
    if not is_cut_off(azs, unheard=unheard):
        left = {node: az for node, az in azs.items() if az != removed_az}
        for count in range(len(unheard) + 1):
            for holders in combinations(unheard, count):
                assert not is_durable(left, missing=azs.keys() - holders)
