"""The officer's client for HSM backups: manages the recovery key, and downloads backups from a node."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import Done, HsmCode, HsmRefusal, Spread
from keycluster.cluster.wire.hsm_custody import (
    BackupBegun,
    BackupPart,
    BeginBackup,
    ConfirmBackup,
    ReadBackup,
    SetBackupStore,
)
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_officer import HsmStatus
from keycluster.node.common.hsm_protocol.facts import ACCESS_KINDS
from keycluster.node.common.hsm_protocol.link_client import HsmLink
from keycluster.node.hsm.custody.backup_format import BackupHeader
from keycluster.node.hsm.custody.recovery_key import NO_RECOVERY_KEY, stored_recovery_key
from keycluster.officer.client import (
    PATIENCE_S,
    Officer,
    OfficerFailed,
    custody_records,
    lacking_after_wait,
    read_status,
)
from keycluster.officer.journal import Event
from keycluster.officer.member_records import MemberRecords, summary
from keycluster.officer.rotation import read_set_aside

WRAP_S_MAX: Final = 120.0
PART_S_MAX: Final = 60.0
FIRST_BACKUP_S_MAX: Final = 30.0
POLL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class FetchedBackup:
    content: bytes
    missing: Mapping[NodeId, str]
    """The members that didn't respond, each with the reason. Updates that only they have aren't in the backup."""
    set_aside: tuple[NodeId, ...] = ()
    """The members that have set aside updates after a rotation. Those updates aren't in the backup."""


async def read_custody(officer: Officer) -> tuple[MemberRecords, dict[NodeId, str]]:
    """Reads the members' records of the backup recovery key, the M-of-N approval setting and the last backup.

    Returns the newest version of each, and the members that didn't respond, each with the reason.
    """
    responses = await officer.ask_living(custody_records)
    return _merged(responses.received.values()), responses.missing


async def fetch_backup(
    officer: Officer, *, on_snapshot: Callable[[Event, bytes], None] = lambda _event, _id: None
) -> FetchedBackup:
    """Downloads a backup from one HSM node, after waiting for that node to catch up with all responding nodes.

    Before the download, `on_snapshot(event, backup_id)` is called so that the caller can note the backup in its local
    journal. The event is normally `BACKUP`. It is `PARTIAL_BACKUP` if a node didn't respond, or if the nodes disagreed
    about users, permissions, deletions or the recovery key.

    Raises `OfficerFailed`, `ApprovalFailed`, `HsmRefusal` or `LinkLost`.
    """
    responses = await officer.ask_living(_all_records)
    wanted = _merged(replica.facts.values() for replica in responses.received.values())
    rules = [record for record in wanted.facts.values() if record.kind in (*ACCESS_KINDS, FactKind.RECOVERY_KEY)]
    is_agreed = not responses.missing and not any(any(map(each.lacks, rules)) for each in responses.received.values())
    if stored_recovery_key(wanted.get) is None:
        raise HsmRefusal(HsmCode.NOT_ENABLED, NO_RECOVERY_KEY)
    async with officer.any_link() as link:
        if lacking := await lacking_after_wait(link, list(wanted.facts.values()), PATIENCE_S):
            node = (await read_status(link)).node
            raise OfficerFailed(f"{node} lacks records of other members ({summary(lacking)}): no backup was written")
        begun = await link.ask(BeginBackup(), BackupBegun, deadline=trio.current_time() + WRAP_S_MAX)
        on_snapshot(Event.BACKUP if is_agreed else Event.PARTIAL_BACKUP, begun.backup_id)
        parts, request = [], ReadBackup(begun.backup_id)
        while part := (await link.ask(request, BackupPart, deadline=trio.current_time() + PART_S_MAX)).content:
            parts.append(part)
    set_aside = await read_set_aside(officer, [each for each in officer.members if each.node in responses.received])
    return FetchedBackup(b"".join(parts), responses.missing, tuple(set_aside))


async def confirm_backup(officer: Officer, header: BackupHeader) -> Mapping[NodeId, str]:
    """Reports a saved backup file to the HSM node that produced the backup, so that the keys count as backed up.

    Returns an empty mapping on success, and `{node: reason}` on failure.
    """

    async def confirm(link: HsmLink) -> None:
        await link.ask(ConfirmBackup(header.backup_id), Done, deadline=trio.current_time() + WRAP_S_MAX)

    writers = [member for member in officer.members if member.node.encode() == header.member.name]
    return (await officer.ask_each(confirm, writers)).missing


async def set_backup_store(officer: Officer, request: SetBackupStore) -> tuple[dict[NodeId, HsmStatus | str], bool]:
    """Turns automatic backups on or off, and waits for the first backups.

    Returns the members' statuses, and whether every member reports the new setting and no backup failure.
    """
    await officer.learn_members()
    async with officer.any_link() as link:
        await link.ask(request, Spread, deadline=trio.current_time() + PART_S_MAX)

    def follows(status: HsmStatus | str) -> bool:
        state = None if isinstance(status, str) else status.backups
        return state is not None and SetBackupStore(state.place, state.keep_days) == request and not state.trouble

    until = trio.current_time() + FIRST_BACKUP_S_MAX
    while True:
        statuses = await officer.statuses()
        if all(isinstance(each, str) or follows(each) for each in statuses.values()) or trio.current_time() >= until:
            return statuses, all(map(follows, statuses.values()))
        await trio.sleep(POLL_S)


async def _all_records(link: HsmLink) -> MemberRecords:
    replica = MemberRecords()
    await replica.read(link)
    return replica


def _merged(replicas: Iterable[Iterable[Fact]]) -> MemberRecords:
    return MemberRecords(record for replica in replicas for record in replica)
