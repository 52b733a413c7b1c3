"""Checks an archive, and rehearses a restore from it, for `keycluster backup verify`."""

import argparse
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from typing import Any

import trio

from keycluster.cli.backup.archive_access import reading, scratch_directory
from keycluster.cli.backup.archive_restore import authenticated, counting, planned, point_of, replayed
from keycluster.cli.backup.destinations import ObjectsUnusable
from keycluster.cli.backup.hidden_versions import hidden_end
from keycluster.cli.common.output import CommandFailed, Output, printable, when
from keycluster.cli.common.recovery_shares import ask_for_recovery_key
from keycluster.cluster.environment import Environment
from keycluster.cluster.types import SECOND
from keycluster.node.kms.upkeep.archive.plan import Until
from keycluster.node.kms.upkeep.archive.rehearsal import rehearse
from keycluster.node.kms.upkeep.archive.replay import Replay
from keycluster.node.kms.upkeep.archive.timeline import Timeline
from keycluster.node.kms.upkeep.archive.verification import TimelineReport, verify_timeline
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from keycluster.node.kms.upkeep.backup.own_keys import cycle_text, find_key


def verify_archive(
    timelines: Sequence[Timeline], options: argparse.Namespace, output: Output, environment: Environment
) -> None:
    """Reports each timeline. Raises CommandFailed if any has a problem."""
    if options.record:
        raise CommandFailed("--record is for backup files: a region records its archive itself", status=2)
    if options.open and len(timelines) > 1:
        raise CommandFailed(
            f"the archive has {len(timelines)} timelines: name the one to rehearse",
            hint="without --decrypt, this command lists them",
        )
    results, lines, problems = [], [], 0
    for timeline in timelines:
        with reading(timeline):
            report = _checked(timeline, environment)
            report.problems += filter(None, [hidden_end(timeline, options)])
            rehearsal = _rehearsed(timeline, report, options, environment) if options.open and report.newest else None
        results.append(_result(timeline, report) | {"Rehearsal": rehearsal and rehearsal[0]})
        lines += [*_lines(timeline, report), *([] if rehearsal is None else [rehearsal[1]])]
        if not options.open:
            lines.append("  not checked: whether its content decrypts and replays (add --decrypt)")
            lines += (
                f"  not checked: whether the store's encryption key {key} is the region's own"
                for key in sorted(report.encryption_keys)
            )
        problems += len(report.problems)
    output.result({"Timelines": results}, lines=list(map(printable, lines)))
    if problems:
        raise ObjectsUnusable(f"the archive has {problems:,} problem{'s' * (problems != 1)}")


def _checked(timeline: Timeline, environment: Environment) -> TimelineReport:
    # In this order, a running region can't add a segment whose snapshot isn't listed.
    segments, snapshots = trio.run(timeline.segments), trio.run(timeline.snapshots)
    objects = len(segments) + sum(len(listed.parts) for listed in snapshots)
    with scratch_directory() as folder, counting("verifying", objects) as count:
        verify = partial(verify_timeline, path=folder / "snapshot.kcbackup", disk=environment.disk, progress=count)
        return trio.run(verify, timeline, snapshots, segments)


def _rehearsed(
    timeline: Timeline, report: TimelineReport, options: argparse.Namespace, environment: Environment
) -> tuple[dict[str, int], str] | None:
    """Returns the rehearsal's result for JSON and as a line. If it fails, adds a problem to the report instead."""
    with scratch_directory() as folder:
        plan = planned(timeline, Until(), folder / "snapshot.kcbackup", environment)
        key = ask_for_recovery_key(options.shares_file, plan.snapshot.head.recovery_key)
        try:
            intact = authenticated(plan, key, environment)
            report.problems += [line for line in intact.skipped if line not in plan.skipped]
            plan = intact
            with closing(Replay(plan, key, folder / "replay", environment)) as replay:
                if (obstacle := replayed(replay, plan)) is not None:
                    raise BackupRefused(f"it stops at {point_of(replay)}: {obstacle}")  # noqa: TRY301
                if replay.mismatch is not None:
                    report.problems.append(f"a restore needs --trust-log: {replay.mismatch_text}")
                own = (key for key in sorted(report.encryption_keys) if find_key(replay.view, key))
                report.problems += [cycle_text("it", key) for key in own]
                keys = rehearse(replay, folder / "node", environment)
                line = f"  rehearsed: these shares restore {point_of(replay)}, with {keys:,} key{'s' * (keys != 1)}"
                return {"AppliedIndex": replay.index, "Keys": keys}, line
        except BackupRefused as refusal:
            report.problems.append(f"the rehearsal failed: {refusal}")
            return None


def _result(timeline: Timeline, report: TimelineReport) -> dict[str, Any]:
    fork = None if report.newest is None else report.newest.fork
    return {
        "Timeline": str(timeline),
        "Parent": fork and fork.parent,
        "ForkIndex": fork and fork.index,
        "EncryptionKeys": sorted(report.encryption_keys),
        "Region": report.newest and report.newest.region,
        "RegionId": report.newest and report.newest.region_id,
        "Restorable": [
            {
                "FirstIndex": one.first,
                "FirstTime": one.first_time / SECOND,
                "LastIndex": one.last,
                "LastTime": one.last_time / SECOND,
                "RecoveryKey": one.recovery_key,
            }
            for one in report.ranges
        ],
        "Problems": report.problems,
    }


def _lines(timeline: Timeline, report: TimelineReport) -> list[str]:
    ranges = [
        f"  restorable from {when(one.first_time / SECOND)} (index {one.first}) to {when(one.last_time / SECOND)} "
        f"(index {one.last}), with recovery key {one.recovery_key}"
        for one in report.ranges
    ]
    if report.newest is not None and (fork := report.newest.fork) is not None:
        ranges.insert(0, f"  forked from timeline {fork.parent} after index {fork.index}")
    state = "has problems" if report.problems else "is intact"
    return [f"timeline {timeline} {state}", *ranges, *(f"  problem: {problem}" for problem in report.problems)]
