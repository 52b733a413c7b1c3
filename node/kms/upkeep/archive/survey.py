"""Lists the archive for the timelines that may still have an erased account's keys (account rule A7).

It asks the store each time, because one that ignores deletions, or keeps old versions, still has the keys.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol, runtime_checkable

import trio

from keycluster.cluster.environment import ObjectStore, ObjectStoreFailed
from keycluster.cluster.schema.region.archive import ArchivedSnapshot
from keycluster.cluster.types import LogIndex
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.timeline import ask_for_each

SURVEY_S_MAX: Final = 4.0
"""Less than a client waits for one node, so that it gets the reason and not a timeout."""
FIRST_NAMES: Final = 8
"""Enough to get past the markers that some stores list for an object's directories."""


class Listing(Protocol):
    """The part of `ObjectStore` that a survey needs."""

    async def folders(self, prefix: str) -> Sequence[str]: ...

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]: ...


@runtime_checkable
class VersionedStore(Protocol):
    """A store that may keep deleted objects."""

    def all_versions(self) -> Listing: ...

    async def is_versioned(self, name: str) -> bool: ...


@dataclass(frozen=True, slots=True)
class Survey:
    """Each timeline that has objects, with the earliest log index whose state one of them may reveal."""

    visible: dict[str, LogIndex]
    with_versions: dict[str, LogIndex]
    """The same, if deleted objects count that the bucket still has."""
    versions_failure: str | None = None
    """The reason why the versions of a bucket that keeps them are unknown."""
    strays: tuple[str, ...] = ()
    """The unknown files that made a timeline count as old, such as the temporary file of a node that crashed."""


async def survey_archive(store: ObjectStore, directory: str, timeline: str, snapshot: ArchivedSnapshot) -> Survey:
    """`directory` is the region's, and `snapshot` the newest of its current `timeline`. Raises `ObjectStoreFailed`."""
    with trio.move_on_after(SURVEY_S_MAX):
        newest = await _first_object(store, f"{directory}{timeline}/{names.snapshot_directory(snapshot)}")
        if newest is None:  # An absent mount or a wrong endpoint would pass for an archive without old objects.
            raise ObjectStoreFailed("it lacks the region's newest snapshot")
        strays: list[str] = []
        visible = await _oldest_states(store, directory, strays)
        survey = Survey(visible, visible, strays=tuple(sorted(name.removeprefix(directory) for name in strays)))
        if not isinstance(store, VersionedStore):
            return survey
        try:
            return replace(survey, with_versions=await _oldest_states(store.all_versions(), directory, []))
        except ObjectStoreFailed as error:
            # Not every store has that call. One that denies it may have versions from before they were switched off.
            may_have_versions = error.is_denied or await store.is_versioned(newest)
            return replace(survey, versions_failure=str(error)) if may_have_versions else survey
    raise ObjectStoreFailed(f"no complete listing within {SURVEY_S_MAX:.0f} s")


async def _oldest_states(listing: Listing, directory: str, strays: list[str]) -> dict[str, LogIndex]:
    found = await ask_for_each(await listing.folders(directory), lambda prefix: _oldest_state(listing, prefix, strays))
    named = ((prefix.removeprefix(directory).removesuffix("/"), oldest) for prefix, oldest in found.items())
    return dict(sorted((name, oldest) for name, oldest in named if oldest is not None))


async def _oldest_state(listing: Listing, prefix: str, strays: list[str]) -> LogIndex | None:
    """Returns None if the timeline is empty. Names sort by index, and one that can't be parsed counts as old."""
    indexes: list[int] = []
    if (name := await _first_object(listing, prefix + names.SNAPSHOTS)) is not None:
        part = names.parse_part(name.removeprefix(prefix))
        indexes.append(0 if part is None else part.snapshot.index)
        strays += [name] * (part is None)
    if (name := await _first_object(listing, prefix + names.CHANGES)) is not None:
        segment = names.parse_segment(name.removeprefix(prefix))
        indexes.append(0 if segment is None else segment.first - 1)
        strays += [name] * (segment is None)
    return LogIndex(min(indexes)) if indexes else None


async def _first_object(listing: Listing, prefix: str) -> str | None:
    after = ""
    while page := await listing.names(prefix, after=after, count=FIRST_NAMES):
        if (name := next((name for name in page if not name.endswith("/")), None)) is not None:
            return name
        after = page[-1]
    return None
