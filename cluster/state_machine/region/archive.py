"""Applies the commands that track the region's archive, and releases the key material that has reached it.

Any node may write to the archive, so each command names the position that it continues, and only one of several
competing commands succeeds.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import ONLY_ROW, StateReader, Table, store
from keycluster.cluster.schema.region.archive import (
    AcknowledgeFork,
    ArchiveChain,
    ArchiveRecord,
    ConfigureArchive,
    NoteFork,
    RecordArchivedSegment,
    RecordArchivedSnapshot,
    RecordPruning,
    ReleaseKeyMaterial,
    StopArchive,
    load_archive,
    unarchived_keys,
)
from keycluster.cluster.schema.region.records import TimelineFork
from keycluster.cluster.state_machine.keys.material import make_current, put_material
from keycluster.cluster.state_machine.region.copies import (
    note_changed_archive,
    note_former_archive,
    note_former_timeline,
)
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import KeyId, LogIndex, RunningTime
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, NotFoundException

RELEASED_KEYS_MAX: Final = 32
"""The keys that one command rewrites. Ticks release the others."""
OUTDATED: Final = "The archive has changed since the command was made"


def configure_archive(transition: Transition, body: ConfigureArchive) -> None:
    before, index = load_archive(transition.state), transition.index
    if body.epoch != (0 if before is None else before.epoch):
        raise ConflictException(OUTDATED)
    if before is None:
        archive = ArchiveRecord(
            body.place, is_strict=False, keep_days=body.keep_days, timeline=body.timeline, epoch=index, released=index
        )
    elif body.discards_chain or (before.place, before.timeline) != (body.place, body.timeline):
        archive = replace(before, place=body.place, timeline=body.timeline, epoch=index, chain=None, oldest=LogIndex(0))
    else:
        archive = before
    if archive.is_strict != body.is_strict:
        archive = replace(archive, is_strict=body.is_strict, strict_since=index)
    if body.keep_days < archive.keep_days:  # The setting may be one node's mistake, so `status` gets a day to show it.
        archive = replace(archive, prunes_from=RunningTime(transition.clock.running_ns + DAY))
    archive = replace(archive, keep_days=body.keep_days)
    if archive == before:
        raise ConflictException(OUTDATED)
    if before is not None and before.timeline != body.timeline:
        if before.timeline and transition.version >= features.ROLLBACK_DETECTION.since:
            transition.region = replace(transition.region, contested_timeline=before.timeline)
        leave_timeline(transition, after=before.log_needed_above)
    if before is not None and before.place != body.place:
        note_former_archive(transition, before)
    elif before is not None and body.discards_chain:
        note_changed_archive(transition, before)
    _store(transition, archive)
    _note_in_region(transition, has_archive=True)


def record_snapshot(transition: Transition, body: RecordArchivedSnapshot) -> None:
    archive, snapshot = load_archive(transition.state), body.snapshot
    if archive is None or archive.epoch != body.epoch:
        raise ConflictException(OUTDATED)
    chain = archive.chain
    if chain is None or (not snapshot.follows and chain.end < snapshot.index):
        _extend(transition, archive, ArchiveChain(snapshot, snapshot.id, snapshot.index))
    elif chain.snapshot.index < snapshot.index:
        _store(transition, replace(archive, chain=replace(chain, snapshot=snapshot)))
    else:
        raise ConflictException(OUTDATED)


def record_segment(transition: Transition, body: RecordArchivedSegment) -> None:
    archive, segment = load_archive(transition.state), body.segment
    chain = None if archive is None else archive.chain
    if archive is None or chain is None or (chain.end_id, chain.end + 1) != (segment.after, segment.first):
        raise ConflictException(OUTDATED)
    _extend(transition, archive, ArchiveChain(chain.snapshot, segment.id, segment.last, segment))


def record_pruning(transition: Transition, body: RecordPruning) -> None:
    archive = load_archive(transition.state)
    if archive is None or archive.epoch != body.epoch:
        raise ConflictException(OUTDATED)
    _store(transition, replace(archive, oldest=body.oldest))


def release_key_material(transition: Transition, body: ReleaseKeyMaterial) -> admin.ReleaseKeyMaterialResponse:
    """Moves only the mark. A tick rewrites the keys, since an operator's command is subject to the accounts' quotas."""
    _store(transition, replace(_existing(transition), released=transition.index))
    return admin.ReleaseKeyMaterialResponse()


def stop_archive(transition: Transition, body: StopArchive) -> admin.StopArchiveResponse:
    archive = _existing(transition)
    leave_timeline(transition, after=archive.log_needed_above)
    note_former_archive(transition, archive)
    transition.state.delete(Table.ARCHIVE, ONLY_ROW)
    _note_in_region(transition, has_archive=False)
    return admin.StopArchiveResponse()


def note_fork(transition: Transition, body: NoteFork) -> None:
    abandoned = transition.region.abandoned
    if abandoned is not None and abandoned.parent == body.timeline and abandoned.index < body.end:
        transition.region = replace(transition.region, abandoned=replace(abandoned, index=body.end))
    known = max(transition.region.known_timeline, body.timeline)
    transition.region = replace(transition.region, contested_timeline=body.timeline, known_timeline=known)
    store(transition.state, Table.REGION, ONLY_ROW, transition.region)


def acknowledge_fork(transition: Transition, body: AcknowledgeFork) -> admin.AcknowledgeForkResponse:
    store(transition.state, Table.REGION, ONLY_ROW, replace(transition.region, contested_timeline=""))
    return admin.AcknowledgeForkResponse()


def discard_chain(transition: Transition, *, needs_timeline: bool = False) -> None:
    """Makes the archive, if there is one, begin again with a snapshot."""
    archive = load_archive(transition.state)
    if archive is not None:
        timeline = "" if needs_timeline else archive.timeline
        _store(transition, replace(archive, timeline=timeline, epoch=transition.index, chain=None))


def leave_timeline(transition: Transition, *, after: LogIndex, keeps_watching: bool = False) -> None:
    """Makes the present timeline, if there is one, the parent of the next.

    With `keeps_watching`, the region will warn of that timeline's writes beyond `after`.
    """
    archive = load_archive(transition.state)
    if transition.version >= features.TIMELINE_PARENTS.since and archive is not None and archive.timeline:
        known = max(transition.region.known_timeline, archive.timeline)  # Fast clocks may have named it.
        fork = TimelineFork(archive.timeline, after)
        note_former_timeline(transition.state, archive.timeline, shared=after)
        abandoned = fork if keeps_watching else transition.region.abandoned
        transition.region = replace(transition.region, fork=fork, known_timeline=known, abandoned=abandoned)
        store(transition.state, Table.REGION, ONLY_ROW, transition.region)


def releasable_keys(state: StateReader, *, limit: int) -> list[tuple[LogIndex, KeyId]]:
    """Returns keys whose held material needn't wait for the archive any longer, each with that material's index."""
    waiting = unarchived_keys(state, limit=limit)
    archive = load_archive(state) if waiting else None
    return [(index, key_id) for index, key_id in waiting if archive is None or index <= archive.released]


def release_some(transition: Transition) -> None:
    """Continues a batch of the rotations that have waited for the archive."""
    for index, key_id in releasable_keys(transition.state, limit=RELEASED_KEYS_MAX):
        key = load_key(transition.state, key_id)
        if key is None:
            raise InvariantBroken(f"key {key_id} waits for the archive, and isn't there")
        transition.put_key(_released(key, index), replacing=key)


def _released(key: KeyRecord, index: LogIndex) -> KeyRecord:
    """Imported material still waits for RotateKeyOnDemand, and a multi-Region key's for its replicas."""
    for material in key.materials:
        if material.awaits_archive and material.index == index:
            key = put_material(key, replace(material, awaits_archive=False))
            if material.held and material.is_bound and key.multi_region is None:
                key = make_current(key, material.id)
    return key


def _extend(transition: Transition, archive: ArchiveRecord, chain: ArchiveChain) -> None:
    _store(transition, replace(archive, chain=chain, time=transition.now, released=max(archive.released, chain.end)))
    release_some(transition)


def _existing(transition: Transition) -> ArchiveRecord:
    archive = load_archive(transition.state)
    if archive is None:
        raise NotFoundException("The region has no archive")
    return archive


def _note_in_region(transition: Transition, *, has_archive: bool) -> None:
    if transition.version >= features.REQUIRED_ARCHIVE_ROW.since:
        store(transition.state, Table.REGION, ONLY_ROW, replace(transition.region, has_archive=has_archive))


def _store(transition: Transition, archive: ArchiveRecord) -> None:
    store(transition.state, Table.ARCHIVE, ONLY_ROW, archive)


HANDLERS: Final[Handlers] = {
    ConfigureArchive: configure_archive,
    RecordArchivedSnapshot: record_snapshot,
    RecordArchivedSegment: record_segment,
    RecordPruning: record_pruning,
    ReleaseKeyMaterial: release_key_material,
    StopArchive: stop_archive,
    NoteFork: note_fork,
    AcknowledgeFork: acknowledge_fork,
}
