"""`status` warns loudly exactly when the voters that may still restart are no quorum."""

import pytest

from keycluster.cluster.wire.admin import SealStatus
from keycluster.health.checks.availability import restart_warning
from keycluster.health.region import assess
from tests.support.health.statuses import member, status


@pytest.mark.parametrize(
    ("voters", "is_loud"),
    [
        (["failed", "ok", "ok"], False),
        (["failed", "failed", "ok"], True),
        (["failed", "ok"], True),
        (["failed", "failed untested", "failed ok"], False),
        (["failed", "down", "ok"], True),
        (["down", "down", "ok"], False),
        ([], False),
    ],
)
def test_only_voters_without_any_usable_seal_count(voters, is_loud):
    roles = {f"n{number}": one for number, one in enumerate((("learner", "failed"), *(("voter", s) for s in voters)))}
    members = tuple(member(name, role=role) for name, (role, _) in roles.items())
    statuses = [
        status(name, members=members, seals=tuple(SealStatus(name="s", kind="kms", state=s) for s in states.split()))
        for name, (_, states) in roles.items()
        if states != "down"
    ]
    assert bool(restart_warning(assess({}, statuses))) == is_loud
