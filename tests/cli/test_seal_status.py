"""`status` warns loudly exactly when the voters that may still restart are no quorum."""

import pytest

from keycluster.cli.common.seal_status import restart_warning


@pytest.mark.parametrize(
    ("voters", "is_loud"),
    [
        (["failed", "ok", "ok"], False),
        (["failed", "failed", "ok"], True),
        (["failed", "ok"], True),
        (["failed", "failed untested", "failed ok"], False),
        (["failed", "", ""], False),  # An older release reports no seals.
        ([], False),
    ],
)
def test_only_voters_without_any_usable_seal_count(voters, is_loud):
    nodes = [
        {"id": "n", "role": role, "member": True, "seals": [{"state": state} for state in states.split()]}
        for role, states in (("learner", "failed"), *(("voter", states) for states in voters))
    ]
    assert bool(restart_warning(nodes)) == is_loud
