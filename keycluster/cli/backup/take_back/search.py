"""Reads every key that a backup or an archive has ever had. Only this process sees the shares and the domain keys."""

import argparse
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from keycluster.cli.backup.archive_access import reading, scratch_directory, timelines_at
from keycluster.cli.backup.archive_restore import counting, replayed
from keycluster.cli.backup.destinations import ObjectsUnusable
from keycluster.cli.backup.hidden_versions import hidden_end
from keycluster.cli.backup.sources import open_state
from keycluster.cli.backup.take_back.lost_keys import KeyCopy
from keycluster.cli.common.output import CommandFailed, Output
from keycluster.cli.common.recovery_shares import ask_for_recovery_key
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Bucket, Environment
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import CommandMalformed, Outcome, decode_payload
from keycluster.cluster.schema.keys.last_use import load_key_use
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.records import StateReader, StateWriter
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.plan import RestorePlan, Until
from keycluster.node.kms.upkeep.archive.reading import fetch_snapshot, named_origin, read_part
from keycluster.node.kms.upkeep.archive.replay import Replay, all_keys
from keycluster.node.kms.upkeep.archive.timeline import Timeline, follow
from keycluster.node.kms.upkeep.backup.format import BackupRefused, head_at_start
from keycluster.node.kms.upkeep.backup.state_files import install_backup

FOREIGN_HINT: Final = "a key belongs to one region: take it back there, or restore that region and re-encrypt its data"


@dataclass(frozen=True, slots=True)
class RunningRegion:
    name: str
    id: str | None
    founded: int

    def check_state(self, state: StateReader, source: str) -> None:
        """Raises CommandFailed unless the state is from this region's history. Before version 3 it has no id."""
        region = load_region(state)
        if (
            region is None
            or (region.region, region.founded) != (self.name, self.founded)
            or region.region_id not in ("", self.id)
        ):
            raise CommandFailed(f"{source} belongs to another region", hint=FOREIGN_HINT)


class KeySearch:
    """Its methods block, and raise CommandFailed."""

    def __init__(self, region: RunningRegion, options: argparse.Namespace, environment: Environment) -> None:
        self._region = region
        self._options = options
        self._environment = environment
        self.unchecked: list[str] = []
        """The parts of an archive that may have further keys, each with the reason."""

    def copies(self, place: Path | Bucket, output: Output) -> Generator[KeyCopy]:
        """Yields each key at least once."""
        timelines = timelines_at(place, self._environment, with_hidden=self._options.hidden_versions)
        if not timelines:
            yield from self._in_backup(place, output)
            return
        own = [timeline for timeline in timelines if named_origin(timeline)[0] in (None, self._region.id)]
        if not own:
            raise CommandFailed(f"{place} is the archive of another region", hint=FOREIGN_HINT)
        key = ask_for_recovery_key(self._options.shares_file, self._options.recovery_key or _newest_recovery_key(own))
        for timeline in own:
            with reading(timeline):
                yield from self._in_timeline(timeline, key)
            if (hidden := hidden_end(timeline, self._options)) is not None:
                self.unchecked.append(f"{timeline}: {hidden}")

    def _in_backup(self, place: Path | Bucket, output: Output) -> Iterator[KeyCopy]:
        if isinstance(place, Path) and not place.exists():
            raise CommandFailed(f"{place}: no such file or directory")
        region = self._region.name if isinstance(place, Path) and place.is_dir() else None  # A file names its own.
        with reading(place), open_state(place, output, region=region, environment=self._environment) as source:
            if source.region != self._region.name:
                raise CommandFailed(f"{place} is a backup of region {source.region}", hint=FOREIGN_HINT)
            key = ask_for_recovery_key(self._options.shares_file, source.recovery_key)
            with source.opened(key) as backup, scratch_directory() as folder:
                keyring = Keyring(backup.region, dict(backup.generations), backup.generations[-1][0])
                with closing(install_backup(backup, keyring, folder / "copy", folder, self._environment.disk)) as state:
                    self._region.check_state(state.view, str(place))
                    yield from (_copy(one, state.view, keyring, place) for one in all_keys(state.view))

    def _in_timeline(self, timeline: Timeline, key: OpenRecoveryKey) -> Iterator[KeyCopy]:
        """Replays from the oldest snapshot on, and begins again at the next snapshot after each gap."""
        segments, snapshots = trio.run(timeline.segments), trio.run(timeline.snapshots)
        ranges: list[range] = []
        for listed in snapshots:
            if not listed.is_complete or (ranges and listed.snapshot.index in ranges[-1]):
                continue
            try:
                with scratch_directory() as folder:
                    with counting("fetching a snapshot", None) as count:
                        file = trio.run(
                            fetch_snapshot, timeline, listed, folder / "file", self._environment.disk, count
                        )
                    file.check_version()
                    path = follow(file.head.index, segments)
                    end = yield from self._in_chain(
                        RestorePlan(timeline, Until(), file, path, path.end, ()), key, folder
                    )
                ranges.append(range(file.head.index, end + 1))
            except BackupRefused as refusal:
                self.unchecked.append(f"{timeline}/{names.snapshot_directory(listed.snapshot)}: {refusal}")
        # Pruning deletes a snapshot before its segments. The keys that only those have are beyond `keep_days`.
        oldest = snapshots[0].snapshot.index if snapshots else 0
        unread = [one for one in segments if one.last > oldest and not any(one.last in each for each in ranges)]
        if unread:
            self.unchecked.append(
                f"{timeline}: the writes in {len(unread):,} segments, from index {unread[0].first} to {unread[-1].last}"
            )
        elif not ranges:
            self.unchecked.append(f"{timeline}: it has no usable snapshot")

    def _in_chain(self, plan: RestorePlan, key: OpenRecoveryKey, folder: Path) -> Generator[KeyCopy, None, int]:
        """Yields the keys that are deleted on the way, and those at the end. Returns the index of the end."""
        deleted: list[KeyCopy] = []

        def apply(state: StateWriter, entry: Entry) -> Outcome:
            if (doomed := _key_deleted_by(entry, state)) is not None:
                deleted.append(_copy(doomed, state, replay.keyring_for(state), plan.timeline))
            return apply_entry(state, entry)

        with closing(Replay(plan, key, folder / "state", self._environment, apply=apply)) as replay:
            self._region.check_state(replay.view, str(plan.timeline))
            obstacle = replayed(replay, plan) or (plan.path.fork_text if plan.path.branches else None)
            if obstacle is not None:
                self.unchecked.append(f"{plan.timeline}: {obstacle}")
            keyring = replay.keyring_for(replay.view)
            yield from deleted
            yield from (_copy(one, replay.view, keyring, plan.timeline) for one in all_keys(replay.view))
            return replay.index


def _copy(key: KeyRecord, state: StateReader, keyring: Keyring, source: object) -> KeyCopy:
    return KeyCopy(key, load_key_use(state, key.key_id), applied_time(state), str(source), keyring)


def _key_deleted_by(entry: Entry, state: StateReader) -> KeyRecord | None:
    with suppress(CommandMalformed):
        body = decode_payload(entry.payload, KNOWN.newest).command.body if entry.kind is EntryKind.COMMAND else None
        return load_key(state, body.key_id) if isinstance(body, CompleteKeyDeletion) else None
    return None


def _newest_recovery_key(timelines: Sequence[Timeline]) -> str:
    for timeline in reversed(timelines):
        with reading(timeline):
            for listed in reversed(trio.run(timeline.snapshots)):
                with suppress(BackupRefused):
                    return head_at_start(trio.run(read_part, timeline, listed.parts[0])).recovery_key
    raise ObjectsUnusable("the archive has no usable snapshot")
