"""The dates of the key deletions and account closures that a restore's replay repeats."""

from typing import Final

from keycluster.cluster.state_machine.keys.descriptions import days_from
from keycluster.cluster.types import SECOND, ClusterTime

DELETION_DAYS_MIN: Final = 7
"""The minimum waiting period of a deletion or closure that is repeated after a restore, even if its date has passed."""
SAME_DATE_NS: Final = 60 * SECOND
"""The tolerance within which a deletion date from an audit record counts as equal to an earlier, stored one."""


def is_later(date: ClusterTime, stored: ClusterTime | None) -> bool:
    """Whether an audit record's date replaces the stored one. A stored date never moves to an earlier one."""
    return stored is None or date > stored + SAME_DATE_NS


def replayed_date(date: ClusterTime, stored: ClusterTime | None, now: ClusterTime) -> ClusterTime:
    return max(date, days_from(now, DELETION_DAYS_MIN)) if stored is None else date
