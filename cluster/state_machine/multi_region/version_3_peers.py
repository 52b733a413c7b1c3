"""The rules for reports from a region of version 3, and for rosters that began in that version (rule M14).

Version 3 has no roster, and its drops leave no trace. `version_3.py` has the rules within such a region.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from keycluster.cluster.schema.keys.records import KeyConfig, KeyRecord, MultiRegion
from keycluster.cluster.schema.multi_region.reports import KeyReport
from keycluster.cluster.schema.multi_region.roster import Admission, Roster, Stage
from keycluster.cluster.state_machine.multi_region.settle import roster_of, shared_of
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.wire.errors import AlreadyExistsException


def admitted_by(key: KeyRecord, entry: Admission) -> str:
    """Returns the region that made an admission. Version 3 recorded no sponsor, and only its primary could admit."""
    roster = roster_of(key)
    is_from_version_3 = not entry.sponsor or entry.generation <= roster.horizon
    was_dropped = roster.entry(entry.region).dropped != 0
    return shared_of(key).config.primary if is_from_version_3 and not was_dropped else entry.sponsor


def has_joined(shared: MultiRegion, report: KeyReport, known: Admission) -> bool:
    """Whether the report is from a key that has accepted the latest offer, and not from a deleted replica."""
    config, related = report.config, shared.related_in(known.region)
    has_seen_offer = config.rank >= shared.config.rank or 0 < related.offered_at <= config.revision
    return known.stage is Stage.JOINED or (has_seen_offer and known.region in config.members)


def possible_drops(roster: Roster, config: KeyConfig, other: Roster, others_config: KeyConfig) -> Iterator[Admission]:
    """Unlists the regions in `roster` that version 3 may have dropped from `other`, unless `other` is merely behind."""
    if other.horizon and not _descends(config, others_config):
        for entry in map(roster.entry, sorted({*roster.listed} - {*other.listed})):
            if entry.generation <= other.horizon and not other.entry(entry.region).is_dropped:
                yield replace(entry, stage=Stage.UNLISTED)


def _descends(config: KeyConfig, earlier: KeyConfig) -> bool:
    """Whether the configuration's writer knew the earlier one. Promotions can fork the history."""
    return config.rank > earlier.rank and (not config.promotions or config.rank[:-1] == earlier.rank[:-1])


def entries_for_members(key: KeyRecord, config: KeyConfig, sender: str) -> Iterator[Admission]:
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


def upgraded_config(key: KeyRecord, config: KeyConfig) -> KeyConfig:
    """Infers the fields that a region of version 3 doesn't send."""
    own = shared_of(key).config
    if config.rank[:-1] != own.rank[:-1]:
        return replace(config, tenure=roster_of(key).entry(config.primary).overrides)
    is_discarded = config.current == own.current and config.pending != own.pending
    return replace(config, tenure=own.tenure, is_alone=own.is_alone, discarded=own.pending if is_discarded else b"")


def check_offer(transition: Transition, key: KeyRecord, report: KeyReport) -> None:
    """Refuses an offer that can't override this region's drop, or the primary would keep waiting for its replica."""
    if report.offer is not None and report.roster is None and roster_of(key).entry(shared_of(key).region).is_dropped:
        raise AlreadyExistsException(
            f"{transition.arn(key)} still exists, and release 0.3.0 can't undo its drop. Upgrade region "
            f"{report.offer.call.region}, or move the primary, and try again."
        )


def follows_dropped_primary(key: KeyRecord, report: KeyReport) -> bool:
    """Whether the sender would keep a configuration that has lost here, because version 3 only compares ranks."""
    return report.roster is None and report.config.rank > shared_of(key).config.rank
