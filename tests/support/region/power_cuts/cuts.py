"""Simulates power cuts at points in a recording, and lets a test check the resulting disk contents."""

import shutil
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from random import Random
from typing import Any

from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.store.errors import StoreError
from keycluster.node.common.seals.sealing import SealError
from keycluster.node.kms.upkeep.data_directory import DirectoryTaken
from keycluster.node.kms.upkeep.membership.joining import JoinFailed
from tests.support.region.power_cuts.disk import CutDisk, Step
from tests.support.region.power_cuts.recording import Promise, Recording

LOST = (AssertionError, CommandFailed, DirectoryTaken, JoinFailed, OSError, SealError, StoreError)
FAILURES_SHOWN = 10

Check = Callable[[Any], Awaitable[None]]
"""Receives the last promise before the cut, or None. Raises one of `LOST` if it is broken or recovery fails."""


async def survive(recording: Recording, check: Check, *, cuts: int, since: str = "", evidence: Path) -> None:
    """Simulates `cuts` power cuts. Each restores the recorded directory and calls `check`, which may modify it.

    The cut points are drawn from those just before a sync, without repeats until all are used, and always include the
    end. A cut between them could leave no other disk state, and would be bound by fewer promises. With `since`, the
    points start at the first step in that directory. The disk state that broke the first promise is saved in
    `evidence`.
    """
    steps = recording.steps()
    moments = syncs(steps, since=since)
    Random(1).shuffle(moments)
    planned = Counter([len(steps), *islice(cycle(moments), cuts - 1)])
    disk, promise, failures = recording.disk_at_start(), None, []
    for at, step in enumerate([*steps, None]):
        for number in range(planned[at]):
            cut = partial(_cut, disk, seed=at * cuts + number, loses_all=step is None or (at + number) % 2 == 0)
            cut(recording.folder)
            try:
                await check(promise)
            except* LOST as group:
                error: BaseException = group
                while isinstance(error, BaseExceptionGroup):
                    error = error.exceptions[0]
                if not failures:
                    cut(evidence)
                before = ", ".join(map(str, steps[max(0, at - 2) : at]))
                failures.append(f"step {at} of {len(steps)}, after {before}: {type(error).__name__}: {error}")
        if isinstance(step, Promise):
            promise = step.what
        elif step is not None:
            disk.take(step)
    shown = "\n".join(failures[:FAILURES_SHOWN])
    assert not failures, f"{len(failures)} of {cuts} power cuts; the first one left {evidence}:\n{shown}"


def syncs(steps: Sequence[Step | Promise], *, since: str = "") -> list[int]:
    """Returns the indexes of the syncs, starting at the first step in the directory `since`."""
    first = next(at for at, step in enumerate(steps) if isinstance(step, Step) and str(step.path).startswith(since))
    return [at for at in range(first, len(steps)) if isinstance(steps[at], Step) and steps[at].call == "sync"]


def _cut(disk: CutDisk, folder: Path, *, seed: int, loses_all: bool) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    disk.leave(folder, Random(seed), loses_all=loses_all)
