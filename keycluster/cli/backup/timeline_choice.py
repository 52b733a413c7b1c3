"""Helps an operator choose the timeline to restore, and names the other timelines whose writes it lacks.

Nothing here recommends a timeline. After a rehearsal or a rollback the newest is the wrong one, and after a restore the
oldest is.
"""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import trio

from keycluster.cli.backup.archive_access import timelines_at
from keycluster.cli.common.output import CommandFailed, printable, when
from keycluster.cli.common.trail_files import parse_source
from keycluster.cluster.environment import Environment, ObjectStoreFailed
from keycluster.cluster.schema.region.records import TimelineFork
from keycluster.cluster.types import SECOND
from keycluster.node.kms.upkeep.archive.lineage import LastWrite, last_shared_index, read_fork, read_last_write
from keycluster.node.kms.upkeep.archive.names import REGION_DIRECTORY
from keycluster.node.kms.upkeep.archive.reading import named_origin
from keycluster.node.kms.upkeep.archive.timeline import Timeline


@dataclass(frozen=True, slots=True)
class _Summary:
    timeline: Timeline
    fork: TimelineFork | None = None
    last: LastWrite | None = None
    error: str | None = None

    @property
    def name(self) -> str:
        return str(self.timeline).rpartition("/")[2]

    @property
    def end_text(self) -> str:
        if self.last is None:
            return "it is empty" if self.error is None else f"it can't be read: {self.error}"
        time = "" if self.last.time is None else f", {when(self.last.time / SECOND)}"
        return f"last write: index {self.last.index}{time}"


def only_timeline(timelines: Sequence[Timeline], region: str | None) -> Timeline:
    """Returns the region's timeline. If it has several, lists them and raises CommandFailed."""
    own = [timeline for timeline in timelines if region is None or _region_of(timeline) in (None, region)]
    if not own:
        found = ", ".join(sorted({_region_of(timeline) or "" for timeline in timelines}))
        raise CommandFailed(
            f"this is an archive of region {found}, and the configuration is for {region}",
            hint="the region's name can't change, because it is part of every key's ARN",
        )
    if len(own) == 1:
        return own[0]
    for line in _listing([_summarise(timeline) for timeline in own]):
        print(printable(line), file=sys.stderr)
    raise CommandFailed(
        f"the archive has {len(own)} timelines{f' of region {region}' if region else ''}: each restore, recovery, "
        "rollback and rehearsal begins one",
        hint="name the one that applications wrote to. After a rehearsal or a rollback, that isn't the newest",
    )


def sibling_warnings(chosen: Timeline, environment: Environment, *, with_hidden: bool) -> list[str]:
    """Names the region's other timelines that have writes which `chosen` lacks. No fault of theirs stops a restore."""
    name, directory = named_origin(chosen)[1], str(chosen).rpartition("/")[0]
    if chosen.prefix or name is None:  # It was the only one in its archive, or was copied out of it.
        return []
    unchecked = "not checked: whether other timelines have writes that this one lacks"
    try:
        timelines = timelines_at(parse_source(directory), environment, with_hidden=with_hidden)
    except CommandFailed as failure:
        return [f"{unchecked} ({failure.message})"]
    if not timelines:
        return [f"{unchecked} ({directory} can't be listed)"]

    summaries = [_summarise(timeline) for timeline in timelines]
    forks, lines = {summary.name: summary.fork for summary in summaries}, []
    for other in summaries:
        if other.name == name or (other.last is None and other.error is None):
            continue
        shared = last_shared_index(name, other.name, forks)
        if shared is None or other.last is None:
            lines.append(f"timeline {other.timeline} may have continued after the fork ({other.end_text})")
        elif other.last.index > shared:
            lines.append(f"timeline {other.timeline} continued after the fork at index {shared} ({other.end_text})")
    if lines:
        lines.append(
            "this restore lacks any keys and revocations among those writes. If applications made them, restore that "
            f"timeline instead, or fetch its keys afterwards with `keycluster key take-back {directory}`"
        )
    return lines


def _summarise(timeline: Timeline) -> _Summary:
    try:
        return _Summary(timeline, trio.run(read_fork, timeline), trio.run(read_last_write, timeline))
    except ObjectStoreFailed as error:
        return _Summary(timeline, error=str(error))


def _listing(summaries: Sequence[_Summary]) -> Iterator[str]:
    ends = {summary.name: summary.last.index for summary in summaries if summary.last is not None}
    for summary in summaries:
        yield f"timeline: {summary.timeline}  {summary.end_text}"
        if (fork := summary.fork) is not None:
            end = ends.get(fork.parent, 0)
            lacks = f", and lacks its later writes, up to index {end}" if end > fork.index else ""
            yield f"  forked from timeline {fork.parent} after index {fork.index}{lacks}"


def _region_of(timeline: Timeline) -> str | None:
    found = REGION_DIRECTORY.fullmatch(timeline.prefix.partition("/")[0])
    return None if found is None else found[1]
