"""Changes a key's roster: by this region's own commands, and by as much of a report as its sender may decide."""

from collections.abc import Iterator

from msgspec.structs import astuple, replace

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.schema.keys.records import KeyConfig, KeyRecord, MultiRegion, Rank
from keycluster.cluster.schema.multi_region.links import load_link
from keycluster.cluster.schema.multi_region.records import MEMBERS_MAX
from keycluster.cluster.schema.multi_region.reports import KeyReport
from keycluster.cluster.schema.multi_region.roster import (
    ENTRIES_MAX,
    UNLINKED_ENTRIES_MAX,
    Admission,
    Roster,
    Stage,
)
from keycluster.cluster.schema.records import StateReader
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
    generation = max(now, 1 + max(known.generation, shared.related_in(region).generation, roster_of(key).horizon))
    fields = {"region_id": region_id, "sponsor": shared.region, "overrides": known.dropped}
    return with_entry(key, region, generation=generation, stage=stage, **fields)


def precedence(config: KeyConfig, roster: Roster) -> tuple[bool, bool, bool, Rank]:
    """Orders configurations. A dropped primary's lose to all others, and its readmission doesn't revive them."""
    primary = roster.entry(config.primary)
    return config.primary not in roster.expelled, not config.is_alone, config.tenure >= primary.dropped, config.rank


def with_senders_entry(
    state: StateReader, key: KeyRecord, report: KeyReport, *, region: str, region_id: str
) -> KeyRecord:
    """Merges a region's statement about itself. It can accept an offer or reveal its drop, but not readmit itself."""
    roster = roster_of(key)
    known = roster.entry(region)
    if not known.is_for(region_id):
        return key
    if report.roster is None:
        has_joined = known.is_listed and _has_joined_without_roster(shared_of(key), report, known)
        return with_entry(key, region, stage=Stage.JOINED, region_id=region_id) if has_joined else key
    claim = report.roster.entry(region)
    if claim.is_for(region_id) and report.roster.knows(region) and (known.is_listed or _is_missed(state, key, claim)):
        overrides, generation = min((claim.overrides, claim.generation), (known.overrides, known.generation))
        capped = replace(claim, region_id=region_id, overrides=overrides, generation=generation)
        return with_roster(key, roster.merged(vetted(capped, known, here=shared_of(key).region)))
    return with_entry(key, region, dropped=claim.dropped) if claim.dropped else key


def _is_missed(state: StateReader, key: KeyRecord, claim: Admission) -> bool:
    """Whether to believe an unknown admission: its sponsor may have been lost, or this region restored.

    A restore also loses drops. They are repeated before a held link is confirmed, but not before a new link.
    """
    roster, link = roster_of(key), load_link(state, claim.region)
    if roster.knows(claim.region) or roster.horizon or not roster.entry(claim.sponsor).is_listed:
        return False
    return claim.sponsor != shared_of(key).region or (link is not None and link.is_restoring)


def _has_joined_without_roster(shared: MultiRegion, report: KeyReport, known: Admission) -> bool:
    config, related = report.config, shared.related_in(known.region)
    has_seen_offer = config.rank >= shared.config.rank or 0 < related.offered_at <= config.revision
    return known.stage is Stage.JOINED or (has_seen_offer and known.region in config.members)


def knows_own_admission(key: KeyRecord, report: KeyReport, *, region: str, region_id: str) -> bool:
    """Whether a member's report is from after its latest admission. Before that, it may have dropped everybody."""
    if report.roster is None:
        return True
    claim, known = report.roster.entry(region), roster_of(key).entry(region)
    return claim.admits(region_id) and (claim.overrides, claim.generation) >= (known.overrides, known.generation)


def with_other_entries(state: StateReader, key: KeyRecord, report: KeyReport, *, region: str) -> KeyRecord:
    """Merges a member's statements about all other regions."""
    shared, roster = shared_of(key), roster_of(key)
    if report.roster is not None:
        ours, theirs = (roster, shared.config), (report.roster, report.config)
        entries = {
            *_believed(key, report.roster, sender=region),
            *_possible_drops(*ours, *theirs),
            *_possible_drops(*theirs, *ours),
        }
        horizon = report.roster.horizon
    elif precedence(report.config, roster) > precedence(shared.config, roster):
        entries, horizon = {*_entries_for_members(key, report.config, region)}, report.config.revision
    else:
        return key
    merged = roster
    for entry in sorted(entries - {*roster.entries}, key=astuple):
        if entry.region != region and _fits(state, merged, entry):
            merged = merged.merged(entry)
    return with_roster(key, replace(merged, horizon=max(roster.horizon, horizon)))


def _believed(key: KeyRecord, reported: Roster, *, sender: str) -> Iterator[Admission]:
    """Yields the reported entries, except hearsay that would list a region which may have been dropped.

    A new replica, or one that has missed the drop, may have that entry from the dropped region itself.
    """
    shared, roster = shared_of(key), roster_of(key)
    for entry in reported.entries:
        known = roster.entry(entry.region)
        may_be_dropped = not known.is_listed and (roster.horizon or known.dropped)
        is_from_version_3 = not known.dropped and (not entry.sponsor or entry.generation <= roster.horizon)
        author = shared.config.primary if is_from_version_3 else entry.sponsor
        if entry.stage > Stage.JOINED or not may_be_dropped or author == sender or entry.region == shared.region:
            yield vetted(entry, known, here=shared.region)
        elif entry.dropped:
            yield replace(known, dropped=entry.dropped)


def vetted(entry: Admission, known: Admission, *, here: str) -> Admission:
    """Returns another region's entry, without this region as the sponsor of an admission that it doesn't remember."""
    is_own = (known.sponsor, known.overrides, known.generation) == (here, entry.overrides, entry.generation)
    return entry if is_own or entry.sponsor != here else replace(entry, sponsor=entry.region)


def agrees_on_members(key: KeyRecord, report: KeyReport) -> bool:
    """Whether the sender lists only regions that are listed here, or whose drop it will accept from this region."""
    if report.roster is None:
        return True
    roster, here = roster_of(key), shared_of(key).region
    others = {*report.roster.listed} - {*roster.listed, here}
    return all(roster.knows(one) and not roster.entry(one).merged(report.roster.entry(one)).is_listed for one in others)


def lists_more(key: KeyRecord, report: KeyReport) -> bool:
    """Whether this key lists a region that the sender doesn't, and so could pass its material on to a dropped one."""
    return report.roster is not None and not {*roster_of(key).listed} <= {*report.roster.listed}


def may_supply(key: KeyRecord, report: KeyReport, *, region: str, region_id: str) -> bool:
    """Whether the sender of a report that has been applied may get material."""
    is_merged = knows_own_admission(key, report, region=region, region_id=region_id)
    return shared_of(key).shares_with(region, region_id) and is_merged and agrees_on_members(key, report)


def _fits(state: StateReader, roster: Roster, entry: Admission) -> bool:
    """Entries beyond the limits are skipped. Refusing the report would also refuse the drop of their author."""
    if entry.is_listed and not roster.entry(entry.region).is_listed and len(roster.listed) >= MEMBERS_MAX:
        return False
    if len(roster.entries) < UNLINKED_ENTRIES_MAX or roster.knows(entry.region):
        return True
    return load_link(state, entry.region) is not None


def _possible_drops(roster: Roster, config: KeyConfig, other: Roster, others_config: KeyConfig) -> Iterator[Admission]:
    """Unlists the regions in `roster` that version 3 may have dropped from `other`, unless `other` is merely behind."""
    if other.horizon and not _descends(config, others_config):
        for entry in map(roster.entry, sorted({*roster.listed} - {*other.listed})):
            if entry.generation <= other.horizon and not other.entry(entry.region).is_dropped:
                yield replace(entry, stage=Stage.UNLISTED)


def _descends(config: KeyConfig, earlier: KeyConfig) -> bool:
    """Whether the configuration's writer knew the earlier one. Promotions can fork the history."""
    return config.rank > earlier.rank and (not config.promotions or config.rank[:-1] == earlier.rank[:-1])


def _entries_for_members(key: KeyRecord, config: KeyConfig, sender: str) -> Iterator[Admission]:
    """Yields the entries that make the roster follow a configuration of version 3, unless that could undo a drop."""
    shared, roster = shared_of(key), roster_of(key)
    previous, is_ahead = shared.related_in(sender).members, _descends(config, shared.config)
    for region in sorted({*config.members} ^ {*roster.listed}):
        known = roster.entry(region)
        # A promoted primary may have missed a drop, and then goes on listing that region.
        is_added = not config.promotions or region not in roster.expelled or (bool(previous) and region not in previous)
        if known.is_listed or not ((is_ahead and is_added) or region == shared.region):
            yield replace(known, stage=Stage.UNLISTED)
        elif not known.is_dropped:
            yield replace(known, generation=known.generation + 1, stage=Stage.JOINED, region_id="")
