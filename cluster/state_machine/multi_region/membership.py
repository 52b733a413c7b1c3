"""Changes a key's roster: by this region's own commands, and by as much of a report as its sender may decide."""

from collections.abc import Iterator

from msgspec.structs import replace

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.keys.records import KeyConfig, KeyRecord, MultiRegion
from keycluster.cluster.schema.multi_region.records import MEMBERS_MAX
from keycluster.cluster.schema.multi_region.reports import KeyReport
from keycluster.cluster.schema.multi_region.roster import ENTRIES_MAX, INHERITED, Admission, Roster, Stage
from keycluster.cluster.state_machine.multi_region.settle import shared_of, with_shared
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import LimitExceededException


def roster_of(key: KeyRecord) -> Roster:
    roster = shared_of(key).roster
    if roster is None:
        raise InvariantBroken(f"key {key.key_id} has no roster")
    return roster


def with_roster(key: KeyRecord, roster: Roster) -> KeyRecord:
    """Raises LimitExceededException if other regions couldn't accept the roster."""
    if len(roster.listed) > MEMBERS_MAX or len(roster.entries) > ENTRIES_MAX:
        raise LimitExceededException(
            f"A multi-Region key has at most {MEMBERS_MAX - 1} replicas, and {ENTRIES_MAX} regions in its lifetime."
        )
    return with_shared(key, roster=roster)


def with_entry(key: KeyRecord, region: str, **fields: object) -> KeyRecord:
    roster = roster_of(key)
    return with_roster(key, roster.merged(replace(roster.entry(region), **fields)))


def admit(key: KeyRecord, region: str, *, region_id: str, stage: Stage, now: ClusterTime) -> KeyRecord:
    """Returns the key with a new admission of the region, which overrides the drops that are known here."""
    shared, known = shared_of(key), roster_of(key).entry(region)
    generation = max(now, known.generation + 1, shared.related_in(region).generation + 1)
    fields = {"region_id": region_id, "sponsor": shared.region, "overrides": known.dropped}
    return with_entry(key, region, generation=generation, stage=stage, **fields)


def drop(key: KeyRecord, region: str, now: ClusterTime) -> KeyRecord:
    return with_entry(key, region, dropped=max(now, roster_of(key).entry(region).dropped + 1))


def precedence(config: KeyConfig, roster: Roster) -> tuple[bool, bool, tuple[int, int, str, int]]:
    """Orders configurations. A dropped primary's lose to all others, and its readmission doesn't revive them."""
    primary = roster.entry(config.primary)
    return not primary.is_dropped, config.tenure >= primary.dropped, config.rank


def with_senders_entry(key: KeyRecord, report: KeyReport, *, region: str, region_id: str) -> KeyRecord:
    """Merges a region's statement about itself. It can accept an offer or reveal its drop, but not readmit itself."""
    roster = roster_of(key)
    known = roster.entry(region)
    if not known.is_for(region_id):
        return key
    if report.roster is None:
        has_joined = known.is_listed and _has_joined_without_roster(shared_of(key), report, known)
        return with_entry(key, region, stage=Stage.JOINED, region_id=region_id) if has_joined else key
    claim = report.roster.entry(region)
    # An admission is unknown here after a restore, or if its sponsor was lost before it could report it.
    is_forgotten = not roster.knows(region) and not roster.has_gaps and roster.entry(claim.sponsor).is_listed
    if claim.is_for(region_id) and report.roster.knows(region) and (known.is_listed or is_forgotten):
        overrides = min(claim.overrides, known.overrides)
        return with_roster(key, roster.merged(replace(claim, region_id=region_id, overrides=overrides)))
    return with_entry(key, region, dropped=claim.dropped) if claim.dropped else key


def _has_joined_without_roster(shared: MultiRegion, report: KeyReport, known: Admission) -> bool:
    config, related = report.config, shared.related_in(known.region)
    has_seen_offer = config.rank >= shared.config.rank or 0 < related.offered_at <= config.revision
    return known.stage is Stage.JOINED or (has_seen_offer and known.region in config.members)


def with_other_entries(key: KeyRecord, report: KeyReport, *, region: str) -> KeyRecord:
    """Merges a member's statements about all other regions."""
    roster, config = roster_of(key), shared_of(key).config
    is_later = precedence(report.config, roster) > precedence(config, roster)
    if report.roster is not None:
        entries, has_gaps = _reported_entries(roster, report.roster, is_later=is_later), report.roster.has_gaps
    elif is_later:
        entries, has_gaps = _entries_for_members(roster, report.config.members), True
    else:
        return key
    merged = roster.merged(*(entry for entry in entries if entry.region != region))
    return with_roster(key, replace(merged, has_gaps=roster.has_gaps or has_gaps))


def _reported_entries(roster: Roster, reported: Roster, *, is_later: bool) -> Iterator[Admission]:
    """A drop of version 3 left no entry. So if only one side has inherited a region, the later configuration wins."""
    for entry in reported.entries:
        is_stale = entry.generation == INHERITED and not is_later and not roster.knows(entry.region)
        yield replace(entry, stage=max(entry.stage, Stage.UNLISTED)) if is_stale else entry
    for entry in roster.entries:
        if entry.generation == INHERITED and is_later and not reported.knows(entry.region):
            yield replace(entry, stage=Stage.UNLISTED)


def _entries_for_members(roster: Roster, members: tuple[str, ...]) -> Iterator[Admission]:
    """Yields the entries that make the roster follow a configuration of version 3, except for known drops."""
    for region in sorted({*members} ^ {*roster.listed}):
        known = roster.entry(region)
        if known.is_listed:
            yield replace(known, stage=Stage.UNLISTED)
        elif not known.is_dropped:
            yield replace(known, generation=known.generation + 1, stage=Stage.JOINED, region_id="")
