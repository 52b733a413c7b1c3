"""Rebuilds a region's state from its archive, by applying Raft log entries to a snapshot."""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import batched, takewhile
from pathlib import Path
from typing import Final

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Environment
from keycluster.cluster.failures import describe_bug
from keycluster.cluster.leases.messages import digests_differ
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import Outcome, time_of
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.records import SCAN_ROWS, StateReader, StateWriter, Table, decode_record
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.rotation import load_generations
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.state_machine.voiding import apply_as_decided
from keycluster.cluster.store.errors import StoreError
from keycluster.cluster.types import ClusterTime, KeyId, LogIndex
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.plan import RestorePlan
from keycluster.node.kms.upkeep.archive.reading import checked_head, downloads, named_origin
from keycluster.node.kms.upkeep.archive.segment import SegmentContent, SegmentOrigin, open_segment
from keycluster.node.kms.upkeep.archive.times import JITTER_NS, AmbiguousTime, Passage
from keycluster.node.kms.upkeep.backup.file import Progress
from keycluster.node.kms.upkeep.backup.format import BackupRefused, OpenedBackup
from keycluster.node.kms.upkeep.backup.state_files import install_backup, snapshot_as_backup
from keycluster.node.kms.upkeep.identity.recovery_wraps import open_generations

COPY_NAME: Final = "snapshot"
BATCH_ENTRIES: Final = 512


@dataclass(frozen=True, slots=True)
class LaterMaterial:
    """Identifies key material that was created after the restore point, and that the restore would therefore lose."""

    account: str
    key_id: KeyId
    material_id: bytes
    created: ClusterTime
    is_new_key: bool


class Replay:
    """Rebuilds a region's state from a snapshot and archived log entries, in its own directory.

    Call `close` afterwards.
    """

    def __init__(
        self,
        plan: RestorePlan,
        key: OpenRecoveryKey,
        folder: Path,
        environment: Environment,
        *,
        apply: Callable[[StateWriter, Entry], Outcome] = apply_entry,
    ) -> None:
        """Decrypts and verifies the snapshot from which the restore starts, and unpacks it into `folder`.

        This call blocks. Raises `BackupRefused`, `StoreError` or OSError.
        """
        self._apply_entry = apply
        self._plan = plan
        self._key = key
        self._folder = folder
        self._environment = environment
        backup = plan.snapshot.open(key, disk=environment.disk, entropy=environment.entropy)
        self._keyring = Keyring(backup.region, dict(backup.generations), backup.generations[-1][0])
        environment.disk.make_folder(folder)
        self._state = install_backup(backup, self._keyring, folder / COPY_NAME, folder, environment.disk)
        archive, named = load_archive(self.view), named_origin(plan.timeline)[1]
        if archive is None or named not in (None, archive.timeline):
            self.close()
            raise BackupRefused(f"its snapshot of index {backup.snapshot.index} belongs to another timeline")
        self._origin = SegmentOrigin(backup.region, plan.snapshot.head.region_id, archive.timeline)
        self.confirmed = self.index
        """The last log index at which the rebuilt state had the archived hash, or the snapshot's index."""
        self.mismatch: LogIndex | None = None
        """The first log index after `confirmed` at which the rebuilt state's hash differed from the archived one."""

    @property
    def mismatch_text(self) -> str:
        return (
            f"the log is intact, but at index {self.mismatch} it leads to another state than the archiving node had, "
            "and no later digest confirms the result. Either that node's state was damaged, or this release applies "
            "the log differently"
        )

    @property
    def view(self) -> StateReader:
        return self._state.view

    @property
    def index(self) -> LogIndex:
        return self._state.view.applied_index

    async def run(self, progress: Progress) -> str | None:
        """Applies the archived log to the snapshot. Returns None at the restore point, or else why it stopped short.

        The caller must then check `mismatch`, which is set if the rebuilt state's hash differs from the archived hash.
        Raises `BackupRefused` if the state became unusable. May also raise `ObjectStoreFailed`, `StoreError` or
        OSError.
        """
        plan, until = self._plan, self._plan.until
        async with downloads(plan.timeline, plan.path.segments) as pending:
            async for download in pending:
                if self.index == until.index:
                    break
                segment = download.segment
                try:
                    sealed = await download.content()
                    head = checked_head(sealed, segment, self._origin)
                    content = open_segment(sealed, head, self._key, entropy=self._environment.entropy)
                except BackupRefused as refusal:
                    return f"{names.segment_name(segment)}: {refusal}"
                await self._environment.disk.run(partial(self._apply, content))
                if self.index < segment.last:
                    return None
                progress(1)
        has_arrived = self.index == (plan.known_end if until.is_end else until.index)
        return None if has_arrived else plan.obstacle

    def _apply(self, content: SegmentContent) -> None:
        before, until = self.index, self._plan.until
        later = (entry for entry in content.entries if entry.index > before)
        entries = list(takewhile(lambda entry: until.includes(entry.index, _time(entry)), later))
        if until.time is not None:
            _check_passed_once(content.entries, entries[-1].index if entries else before, until.time)
        for batch in batched(entries, BATCH_ENTRIES):
            self._apply_batch(batch, content.voids, before)
        if self.index == content.entries[-1].index:
            self._compare(content.digest)

    def _compare(self, recorded: bytes) -> None:
        """Compares the rebuilt state's hash with the hash `recorded` in an archived log segment.

        If the hashes are equal, the current log index is stored in `confirmed`. The index of the first difference is
        stored in `mismatch`. The replay continues either way, because the recorded hash may be the wrong one: a single
        node computed it, whereas a majority stored the log entries.
        """
        own = self._state.view.digest
        if digests_differ(own, recorded):
            self.mismatch = self.mismatch or self.index
        elif own and own == recorded:  # A digest covers all rows, so no earlier difference remains.
            self.confirmed, self.mismatch = self.index, None

    def _apply_batch(self, entries: Sequence[Entry], voids: Collection[LogIndex], before: LogIndex) -> None:
        decisions = {entry.index: entry.index in voids for entry in entries}
        try:
            self._state.apply(entries, partial(apply_as_decided, self._apply_entry, decisions))
        except StoreError, OSError:
            raise
        except Exception as bug:  # noqa: BLE001  # The operator still needs a way to restore the earlier entries.
            reason = f"this release can't apply the entries {entries[0].index} to {entries[-1].index}"
            raise BackupRefused(_stop_at(before, f"{reason} ({describe_bug(bug)})")) from None
        self._state.refresh()

    def keyring_for(self, state: StateReader) -> Keyring:
        """Returns the domain keys that decrypt the key material in `state`.

        The result includes domain keys that were generated after the snapshot from which the restore started.
        """
        region, record, held = self._origin.region, load_recovery_key(state), dict(self._keyring.export())
        # The snapshot supplied the domain keys of its time. Newer ones are in `state`, encrypted to the recovery key.
        if record is not None:
            held |= open_generations(record, self._key, region=region, entropy=self._environment.entropy)
        return Keyring(region, held, max(held))

    def as_backup(self) -> OpenedBackup:
        """Returns the state that was rebuilt from the archive in the form of a backup, ready to be restored.

        The result is valid only until this replay's working directory is removed. This method blocks.
        """
        region, disk, state = self._origin.region, self._environment.disk, self._state
        in_use = [one.number for one in load_generations(self.view)]
        for number, key in self.keyring_for(self.view).export():
            self._keyring.add(number, key)
        while state.view.generation < in_use[0]:  # The restored node must not need a retired domain key.
            state.move_to(in_use[-1])
        generations = tuple(held for held in self._keyring.export() if held[0] >= in_use[0])
        return replace(
            snapshot_as_backup(state, self._folder / COPY_NAME, region, generations, disk), from_archive=True
        )

    def close(self) -> None:
        self._state.close()


def later_materials(state: StateReader, later: StateReader) -> Iterator[LaterMaterial]:
    """Yields the key material versions that a restore to `state` would lose, because only the `later` state has them.

    Keys in custom key stores are included.
    """
    for key in all_keys(later):
        earlier = load_key(state, key.key_id)
        for material in key.backing_keys:
            known = None if earlier is None else earlier.backing_key(material.id)
            if known is None or (material.token and not known.token):
                yield LaterMaterial(key.account, key.key_id, material.id, material.created, earlier is None)


def all_keys(state: StateReader) -> Iterator[KeyRecord]:
    after: bytes | None = None
    while rows := state.scan(Table.KEYS, after=after, limit=SCAN_ROWS):
        yield from (decode_record(row, KeyRecord) for _, row in rows)
        after = rows[-1][0]


def _check_passed_once(entries: Sequence[Entry], stop: LogIndex, time: int) -> None:
    """Raises `AmbiguousTime` if the restore's target `time` occurs twice in the log, because the clocks were set back.

    The log first reaches `time` at the index `stop`. This checks whether later entries go back to `time` or earlier.
    """
    peak = 0
    for entry in entries:
        if entry.index > stop and (stamp := _time(entry)):
            if stamp <= time and peak - stamp > JITTER_NS:
                raise AmbiguousTime([Passage(stop, time), Passage(entry.index, stamp)])
            peak = max(peak, stamp)


def _time(entry: Entry) -> int:
    return time_of(entry.payload) if entry.kind is EntryKind.COMMAND else 0


def _stop_at(index: LogIndex, reason: str) -> str:
    return f"{reason}. The last point that can be restored is --until {index}"
