"""`status` warns loudly exactly when the voters that may still restart are no quorum."""

import pytest

from keycluster.cli.common.seal_status import restart_warning, untested_lines


@pytest.mark.parametrize(
    ("voters", "is_loud"),
    [
        (["failed", "ok", "ok"], False),
        (["failed", "failed", "ok"], True),
        (["failed", "ok"], True),
        (["failed", "failed untested", "failed ok"], False),
        (["failed", "", ""], False),  # An older release reports no seals.
        (["failed", "down", "ok"], True),
        (["down", "down", "ok"], False),
        ([], False),
    ],
)
def test_only_voters_without_any_usable_seal_count(voters, is_loud):
    nodes = [
        {
            "id": "n",
            "role": role,
            "member": True,
            "reachable": states != "down",
            "seals": [{"state": state} for state in states.split()],
        }
        for role, states in (("learner", "failed"), *(("voter", states) for states in voters))
    ]
    assert bool(restart_warning(nodes)) == is_loud


def test_an_older_release_is_untested():
    nodes = [{"id": "a", "reachable": True, "seals": []}, {"id": "b", "reachable": False, "seals": []}]
    assert list(untested_lines(nodes)) == ["seals of a are untested: older release"]
