"""Two timelines share the entries up to the earliest fork on the way from one to the other."""

import pytest

from keycluster.cluster.schema.region.records import TimelineFork
from keycluster.node.kms.upkeep.archive.lineage import last_shared_index

FORKS = {
    "drill": TimelineFork("first", 10),
    "second": TimelineFork("first", 50),
    "third": TimelineFork("second", 80),
    "cycle": TimelineFork("cycle", 5),
}


@pytest.mark.parametrize(
    ("one", "other", "shared"),
    [
        ("first", "drill", 10),
        ("second", "third", 80),
        ("first", "third", 50),
        ("drill", "third", 10),
        ("unknown", "third", None),
        ("cycle", "first", None),
    ],
)
def test_last_shared_index(one, other, shared):
    assert last_shared_index(one, other, FORKS) == last_shared_index(other, one, FORKS) == shared
