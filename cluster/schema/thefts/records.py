"""The rows of the latest theft, and of the permit for a bulk change."""

from typing import Final

from keycluster.cluster.schema.keys.records import BackingKey
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.schema.region.custody import Moment
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex

THEFT_ROW: Final = b"theft"
PERMIT_ROW: Final = b"permit"
PERMIT_S: Final = 3_600


class TheftRecord(Record, frozen=True):
    """The latest theft. It includes all that earlier ones have exposed."""

    number: int
    declared: ClusterTime
    declared_by: str
    node: str = ""
    shut_out: ClusterTime = ClusterTime(0)  # The latest time at which a stolen node stopped being a member.
    lock_out: int = 0  # The number of the latest lock-out that counts (rule T3), or 0.
    locked_out: ClusterTime = ClusterTime(0)
    contained_index: LogIndex = LogIndex(0)
    contained: ClusterTime = ClusterTime(0)
    accepted: tuple[tuple[str, str], ...] = ()  # Each has a kind of item, and a subject, an account or "" for all.

    def exposes(self, material: BackingKey) -> bool:
        """Rule T1. Material that was taken back or replicated later is as exposed as where it came from."""
        return not self.contained_index or material.index <= self.contained_index or material.created < self.contained

    def exposes_secret(self, lock_outs: int) -> bool:
        """Whether a secret is exposed that was stored when the region had had this many lock-outs."""
        return not self.lock_out or lock_outs < self.lock_out


def load_theft(state: StateReader) -> TheftRecord | None:
    return load(state, Table.THEFTS, THEFT_ROW, TheftRecord)


class PermitRecord(Record, frozen=True):
    """Allows one caller the calls of a bulk change (rule T8)."""

    change: str
    accounts: tuple[AccountId, ...]  # Empty: all.
    includes_recently_used: bool
    holder: str  # `Transition.creator_id`.
    claim_hash: bytes
    granted: Moment
