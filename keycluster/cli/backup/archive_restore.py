"""Opens a point of an archive as a backup, for `keycluster region restore`."""

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from keycluster.cli.backup.archive_access import reading
from keycluster.cli.backup.destinations import ObjectsUnusable
from keycluster.cli.backup.hidden_versions import hidden_end
from keycluster.cli.backup.timeline_choice import only_timeline, sibling_warnings
from keycluster.cli.common.output import CommandFailed, printable, when
from keycluster.cli.common.progress import file_progress
from keycluster.cluster.environment import Environment
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.types import SECOND, LogIndex
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey
from keycluster.node.kms.upkeep.archive.plan import RestorePlan, Until, plan_restore
from keycluster.node.kms.upkeep.archive.replay import Replay, later_materials
from keycluster.node.kms.upkeep.archive.timeline import Timeline
from keycluster.node.kms.upkeep.backup.file import BackupFile, Progress
from keycluster.node.kms.upkeep.backup.format import BackupRefused, OpenedBackup


class ArchiveRestore:
    """A planned restore. Creating it finds every obstacle that shows without the shares."""

    def __init__(
        self,
        timelines: Sequence[Timeline],
        options: argparse.Namespace,
        *,
        region: str | None,
        folder: Path,
        environment: Environment,
    ) -> None:
        """`folder` is for temporary files. Raises CommandFailed."""
        self._timeline = only_timeline(timelines, region)
        self._options = options
        self._folder = folder
        self._environment = environment
        with reading(self._timeline):
            self.plan = planned(self._timeline, options.until or Until(), folder / "point.kcbackup", environment)
        if self.plan.falls_short and not options.partial:
            raise self._stopped_short(f"index {self.plan.path.end}", self.plan.obstacle)
        if not options.partial and (hidden := hidden_end(self._timeline, options)) is not None:
            raise self._stopped_short(f"index {self.plan.path.end}", hidden)
        self._warnings = sibling_warnings(self._timeline, environment, with_hidden=options.hidden_versions)
        for line in self._warnings:
            warn(line)

    @contextmanager
    def opened(self, key: OpenRecoveryKey) -> Iterator[OpenedBackup]:
        """Replays the archive, and yields the resulting state. Raises CommandFailed."""
        if not self._options.shares_file and sys.stdin is not None and sys.stdin.isatty():
            for line in self._warnings:  # The prompt for the shares has cleared the screen.
                warn(line)
        with reading(self._timeline):
            self.plan = authenticated(self.plan, key, self._environment)
        for line in self.plan.skipped:
            warn(f"using an older snapshot, because of {line}")
        with (
            reading(self._timeline),
            closing(Replay(self.plan, key, self._folder / "point", self._environment)) as replay,
        ):
            if (obstacle := replayed(replay, self.plan)) is not None:
                if not self._options.partial:
                    raise self._stopped_short(point_of(replay), obstacle)
                warn(f"the restore stops at {point_of(replay)}: {obstacle}")
            self._check_digests(replay, key)
            if not self.plan.until.is_end:
                self._check_later_keys(replay, key)
            backup = replay.as_backup()
        yield backup

    def _stopped_short(self, point: str, obstacle: str) -> CommandFailed:
        return ObjectsUnusable(
            f"{self._timeline}: the last point that can be restored is {point}: {obstacle}",
            hint="add --partial to restore that point, and lose all later writes",
        )

    def _check_digests(self, replay: Replay, key: OpenRecoveryKey) -> None:
        """Raises CommandFailed if the state differs from a digest that no later one contradicts, unless accepted."""
        if replay.mismatch is None or self._is_confirmed_later(replay.index, key):
            return
        if not self._options.trust_log:
            raise CommandFailed(
                f"{self._timeline}: {replay.mismatch_text}",
                hint="use the region's own release, and add --trust-log to restore all of the log's writes",
            )
        warn(replay.mismatch_text)

    def _is_confirmed_later(self, index: LogIndex, key: OpenRecoveryKey) -> bool:
        """Whether the same replay, continued beyond `--until`, matches a digest again."""
        if self.plan.until.is_end:
            return False
        plan = replace(self.plan, until=Until())
        with (
            TemporaryDirectory(dir=self._folder) as folder,
            closing(Replay(plan, key, Path(folder), self._environment)) as later,
        ):
            with suppress(BackupRefused):  # The entries beyond the point needn't be usable.
                replayed(later, plan)
            return later.confirmed > index

    def _check_later_keys(self, replay: Replay, key: OpenRecoveryKey) -> None:
        """Lists the key material that the restore leaves out. Raises CommandFailed unless its loss is accepted."""
        count, doubt = 0, None
        try:
            plan = planned(self._timeline, Until(), self._folder / "end.kcbackup", self._environment)
            plan = authenticated(plan, key, self._environment)  # The newest snapshot may need a later recovery key.
            with closing(Replay(plan, key, self._folder / "end", self._environment)) as end:
                if (obstacle := replayed(end, plan)) is not None:
                    doubt = plan.skipped[0] if plan.skipped else obstacle
                for one in later_materials(replay.view, end.view):
                    count += 1
                    kind = "key" if one.is_new_key else "material of key"
                    material = key_material_id(one.key_id, one.material_id)
                    line = f"{kind} {one.key_id}  account {one.account}  {when(one.created / SECOND)}  {material}"
                    print(f"later: {line}", file=sys.stderr)
        except BackupRefused as refusal:
            doubt = str(refusal)
        if not count and doubt is None:
            return
        loss = f"the restore leaves out {count:,} later key material{'s' * (count != 1)}, and the data under it"
        if doubt is not None:
            loss += f". There may be more, because the archive's end can't be read: {doubt}"
        if not self._options.lose_later_keys:
            raise CommandFailed(
                loss, hint="add --lose-later-keys to accept that; `keycluster key take-back` can fetch them later"
            )
        warn(loss)


def planned(timeline: Timeline, until: Until, path: Path, environment: Environment) -> RestorePlan:
    with counting("fetching a snapshot", None) as count:
        return trio.run(plan_restore, timeline, until, path, environment.disk, count)


def authenticated(plan: RestorePlan, key: OpenRecoveryKey, environment: Environment) -> RestorePlan:
    """Returns the plan or, if its snapshot was modified in a way that only the key reveals, one with an older one."""

    def decrypt(file: BackupFile) -> None:
        for _part in file.open(key, disk=environment.disk, entropy=environment.entropy).content():
            pass

    try:
        decrypt(plan.snapshot)
    except BackupRefused:
        with counting("fetching a snapshot", None) as count:
            replan = partial(plan_restore, plan.timeline, plan.until, plan.snapshot.path, accept=decrypt)
            return trio.run(replan, environment.disk, count)
    return plan


def replayed(replay: Replay, plan: RestorePlan) -> str | None:
    """Runs a replay with a progress bar. Returns the reason if it stops short."""
    with counting("applying changes", len(plan.path.segments)) as count:
        return trio.run(replay.run, count)


def point_of(replay: Replay) -> str:
    return f"index {replay.index} ({when(applied_time(replay.view) / SECOND)})"


@contextmanager
def counting(title: str, total: int | None) -> Iterator[Progress]:
    """Shows progress in objects."""
    with file_progress(title, total, prints=False) as show:
        done = 0

        def count(more: int) -> None:
            nonlocal done
            done += more
            show(done)

        yield count


def warn(text: str) -> None:
    print(f"warning: {printable(text)}", file=sys.stderr)
