"""DescribeRotation's estimate of the progress of a new domain key."""

from keycluster.cluster.schema.records import ONLY_ROW, Table, store
from keycluster.cluster.schema.region.rotation import RotationRecord
from keycluster.cluster.state_machine.sealed_rows import BEGINNING
from keycluster.node.kms.upkeep.rotation.description import rotation_status
from tests.support.key_machine import KeyMachine


def test_progress_grows_over_every_kind_of_row() -> None:
    """The scan may pause at any row, also at a multi-Region key's, whose id isn't hexadecimal."""
    keys = [(int(Table.KEYS), key) for key in (b"0000", b"8000", b"ffff", b"mrk-0000", b"mrk-ffff")]
    places = sorted([BEGINNING, *keys, *((int(table), b"\xff") for table in Table if table != Table.KEYS)])
    state, percentages = KeyMachine(founded=False).state, []
    for place in (*places, None):
        store(state, Table.ROTATION, ONLY_ROW, RotationRecord(resealed=place))
        percentages.append(rotation_status(state).resealed_percent)
    assert percentages == sorted(percentages)
    assert set(percentages) == {0, 50, 99, 100}
    assert percentages.count(100) == 1
