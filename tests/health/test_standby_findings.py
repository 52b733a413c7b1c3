"""The findings for a region with its voters in one AZ."""

import pytest
from msgspec.structs import replace

from keycluster.health.checks.availability import nodes, zones
from keycluster.health.region import assess
from tests.support.health.statuses import NAMES, member, status


@pytest.mark.parametrize(
    ("voters", "changes", "serving", "severity", "text"),
    [
        (3, {}, True, "advice", "on the standby n4"),
        (1, {}, True, "warning", "on the standby n4"),
        (3, {}, False, "critical", "could lose writes"),
        (3, {"az": "main"}, True, "critical", "no other AZ has a vote"),
        (3, {"next_role": "voter"}, True, "critical", "no other AZ has a vote"),
    ],
)
def test_only_a_serving_learner_in_another_az_is_a_standby(voters, changes, serving, severity, text):
    learner = replace(member("n1"), **{"node_id": "n4", "role": "learner", "az": "far"} | changes)
    members = (*(replace(member(name), az="main") for name in NAMES[:voters]), learner)
    leader = status("n1", members=members)
    [finding] = zones(assess({}, [leader, replace(leader, node_id="n4", serving=serving)]))
    assert (finding.severity, text in finding.problem) == (severity, True)


def test_an_unfinished_switchover_is_reported():
    [finding] = nodes(assess({}, [status("n1", members=(replace(member("n1"), next_role="learner"),))]))
    assert finding.problem == "a switchover is unfinished: it has yet to demote n1"
