"""The region's own row: its name, version and restore state."""

from typing import Annotated

from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, load
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.versions import FIRST, Since


class TimelineFork(Record, frozen=True):
    """The point at which the region left a timeline of its archive."""

    parent: str
    index: LogIndex  # The last entry that the region is known to share with it.


class RegionRecord(Record, frozen=True):
    region: str  # The region's name in ARNs, such as us-east-1.
    founded: ClusterTime
    generation: int  # The active domain key generation. `apply` accepts new backing keys only under this one.
    partition: str = "aws"
    operators: int = 0  # Active access keys with the scope `all`. Without one, only a node can create another.
    version: Annotated[int, Since(2)] = FIRST  # The region's version (`cluster/versions.py`). Never decreases.
    counted: Annotated[str, Since(2)] = ""  # Keys with ids up to this count towards their account's quota (quotas.py).
    uses_since: Annotated[ClusterTime, Since(2)] = ClusterTime(0)  # The time at which tracking of key usage began.
    held_before: Annotated[ClusterTime, Since(2)] = ClusterTime(0)
    """The time of a restore, until an operator confirms it. Access keys created before this time are rejected."""
    backup_time: Annotated[ClusterTime, Since(3)] = ClusterTime(0)
    """The time of the last write in the backup that the region was last restored from. 0 if it was never restored, or
    was restored in version 2."""
    region_id: Annotated[str, Since(3)] = ""  # 32 hexadecimal digits that tell regions of the same name apart.
    from_archive: Annotated[bool, Since(4)] = False  # Whether the last restore was from an archive.
    resumed_at: Annotated[ClusterTime, Since(4)] = ClusterTime(0)
    """The time at which an operator last confirmed a restore, or a link that was held."""
    has_archive: Annotated[bool, Since(5)] = False  # Whether the archive's row exists. Always false before version 5.
    fork: Annotated[TimelineFork | None, Since(5)] = None  # The latest one.
    contested_timeline: Annotated[str, Since(5)] = ""
    """A timeline in which the region has found writes that aren't its own, until an operator acknowledges that."""
    known_timeline: Annotated[str, Since(5)] = ""  # The newest one that the region has left, or has warned of.
    copies_since: Annotated[ClusterTime, Since(5)] = ClusterTime(0)
    """The time since which operators' custody changes are copied to the region's trail. 0 if they always were."""
    rollback: Annotated[tuple[LogIndex, ClusterTime] | None, Since(5)] = None
    """The index and time of the latest NoteRollback, until a restore."""
    abandoned: Annotated[TimelineFork | None, Since(5)] = None
    """The timeline that the latest recovery left, with the last index that the region has or has warned of."""
    has_guardrail: Annotated[bool, Since(7)] = False  # Whether the guardrail's row exists.
    revoked_origins: Annotated[tuple[tuple[str, ClusterTime], ...], Since(7)] = ()
    """The access keys of the latest RevokeGrantsMadeBy, with its time. Their grants until then allow no CreateGrant."""
    withdrawn_user_keys: Annotated[tuple[str, ...], Since(8)] = ()
    """The latest access keys of users that operators have deleted, so that their ids don't pass for typing errors."""
    lock_outs: Annotated[int, Since(8)] = 0  # Only credentials with this number work (theft rule T2).
    locked_out: Annotated[ClusterTime, Since(8)] = ClusterTime(0)  # The time of the latest.
    calls_per_second: Annotated[int, Since(8)] = 0  # The rate limit of the accounts that have none of their own.
    material_uses_since: Annotated[ClusterTime, Since(8)] = ClusterTime(0)
    """The time since which no use of a key's material is missing: that of the upgrade, or of the latest restore."""


def load_region(state: StateReader) -> RegionRecord | None:
    return load(state, Table.REGION, ONLY_ROW, RegionRecord)


def region_version(state: StateReader) -> int:
    """Returns the region's version, which determines the formats that `apply` writes."""
    region = load_region(state)
    return FIRST if region is None else region.version


def count_lock_outs(state: StateReader) -> int:
    region = load_region(state)
    return 0 if region is None else region.lock_outs


def is_confirmed(region: RegionRecord, access_key: AccessKeyRecord) -> bool:
    """Whether the access key is usable. Until a restore is confirmed, older keys aren't: they may have been revoked."""
    return access_key.created >= region.held_before
