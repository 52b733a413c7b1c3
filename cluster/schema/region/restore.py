"""The commands and operations for a restore from a backup."""

from typing import Annotated, Any, ClassVar, Final

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    write,
)
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.region.access_keys import NewAccessKey, access_key_details
from keycluster.cluster.schema.region.clock import precise_time
from keycluster.cluster.schema.region.members import NewMember, member_details
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.versions import Since


class RestoreRegion(Body, frozen=True, tag=161):
    """Internal: starts a new region from a backup's state. It must be the first command after that state."""

    since: ClassVar[int] = features.RESTORES.since

    after: LogIndex  # The last log index in the backup.
    member: NewMember
    access_key: NewAccessKey
    backup_time: Annotated[ClusterTime, Since(3)] = ClusterTime(0)  # The stamp of the backup's last command.
    from_archive: Annotated[bool, Since(4)] = False
    keeps_public_address: Annotated[bool, Since(5)] = False


class ConfirmRestore(Body, frozen=True, tag=162):
    """An operator confirms that revocations made since the backup have been repeated. Older access keys work again."""

    since: ClassVar[int] = features.RESTORES.since


class NoteRollback(Body, frozen=True, tag=176):
    """Internal: the region lacks writes, as its archive or a recovery has shown. It continues like a restored one."""

    since: ClassVar[int] = features.ROLLBACK_DETECTION.since

    timeline: str  # Empty in a recovery, which has left the timeline already.
    after: LogIndex  # The end of the log on the old disks.
    backup_time: ClusterTime  # They have all writes up to this time.
    archived: LogIndex  # The timeline reaches at least this far.


def _rollback_details(body: NoteRollback) -> dict[str, Any]:
    return {"BackupTime": precise_time(body.backup_time), "RolledBackTo": body.after, "Timeline": body.timeline}


def _restore_details(body: RestoreRegion) -> dict[str, Any]:
    backup_time = precise_time(body.backup_time) if body.backup_time else None
    return member_details(body.member) | access_key_details(body.access_key) | {"BackupTime": backup_time}


DECLARATIONS: Final = (
    read(
        operator_operation(
            "DescribeRestore",
            "Returns the times of an unconfirmed restore and of its backup.",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=(),
        resources=(),
    ),
    write(
        ConfirmRestore,
        operator_operation(
            "ConfirmRestore",
            "Confirms a restore. Older access keys work again, and deletions resume a day later.",
            custody=True,
            scopes=(),
            shown=(),
        ),
        sent_by=SentBy.OPERATOR,
        grows=False,
        cost=size_only,
        recorded={},
        resources=(),
        details=no_details,
        restore=AfterRestore(Effect.GRANTS, has_steps=False),
    ),
    # For readers of the trail it is a restore: the chain of digests forks, and later writes are undone.
    audited_internal(
        NoteRollback,
        grows=False,
        cost=size_only,
        custody=True,
        event="RestoreRegion",
        details=_rollback_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    )._replace(name="NoteRollback", restore=None),
    audited_internal(
        RestoreRegion,
        grows=False,
        cost=size_only,
        custody=True,
        event="RestoreRegion",
        details=_restore_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
)
