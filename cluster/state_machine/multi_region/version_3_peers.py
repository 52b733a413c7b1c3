"""Compatibility rules for multi-Region keys that are, or were, shared with a region on release 0.3.0's rules.

Such an older region (region version 3) lists a key's current regions, but keeps no record of removals. So any region
that is missing from the older region's list must be treated as possibly removed (rule M14 of
docs/internals/decisions/multi-region-keys.md).

This module runs in the upgraded region. `version_3.py` has the rules that run in the older region.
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
    """Returns the name of the region that added `entry.region` to the multi-Region key.

    Entries from release 0.3.0 (region version 3) don't record who added a region. For such an entry, the result is the
    primary's region, because only the primary could add regions in that release.
    """
    roster = roster_of(key)
    is_from_version_3 = not entry.sponsor or entry.generation <= roster.horizon
    was_dropped = roster.entry(entry.region).dropped != 0
    return shared_of(key).config.primary if is_from_version_3 and not was_dropped else entry.sponsor


def has_joined(shared: MultiRegion, report: KeyReport, known: Admission) -> bool:
    """Whether the region that sent `report` has created the replica that the latest ReplicateKey asked it for.

    A report in release 0.3.0's format doesn't say so, and its configuration's revision is used as evidence. A delayed
    report from an earlier, deleted replica in that region doesn't count.
    """
    config, related = report.config, shared.related_in(known.region)
    has_seen_offer = config.rank >= shared.config.rank or 0 < related.offered_at <= config.revision
    return known.stage is Stage.JOINED or (has_seen_offer and known.region in config.members)


def possible_drops(roster: Roster, config: KeyConfig, other: Roster, others_config: KeyConfig) -> Iterator[Admission]:
    """Yields a removal entry (UNLISTED) for each region that release 0.3.0 may have removed from a multi-Region key.

    That release kept no record of removals, so they are inferred by comparing two lists of the key's regions. If
    `other` dates from that release and lacks a region that `roster` has, the region is presumed removed, unless it was
    added later.

    `config` and `others_config` are the key's configurations that go with the two lists. Nothing is yielded if `config`
    is a later revision of `others_config`, because `other` is then merely out of date.
    """
    if other.horizon and not _descends(config, others_config):
        for entry in map(roster.entry, sorted({*roster.listed} - {*other.listed})):
            if entry.generation <= other.horizon and not other.entry(entry.region).is_dropped:
                yield replace(entry, stage=Stage.UNLISTED)


def _descends(config: KeyConfig, earlier: KeyConfig) -> bool:
    """Whether `config`, a configuration of a multi-Region key, is a later revision in the same history as `earlier`.

    Being newer isn't enough, because forcibly promoting a replica to primary can fork the key's history.
    """
    return config.rank > earlier.rank and (not config.promotions or config.rank[:-1] == earlier.rank[:-1])


def entries_for_members(key: KeyRecord, config: KeyConfig, sender: str) -> Iterator[Admission]:
    """Yields the additions and removals that make a multi-Region key's list of regions match `config.members`.

    `config` comes from `sender`, a region that follows release 0.3.0's rules and keeps no record of removals. It may
    therefore still list a region whose removal it has missed. Such a region isn't added back.
    """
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
    """Fills in the fields that a multi-Region key's configuration lacks if its sender uses release 0.3.0's format.

    Their values are inferred from this region's copy of the key.
    """
    own = shared_of(key).config
    if config.rank[:-1] != own.rank[:-1]:
        return replace(config, tenure=roster_of(key).entry(config.primary).overrides)
    is_discarded = config.current == own.current and config.pending != own.pending
    return replace(config, tenure=own.tenure, is_alone=own.is_alone, discarded=own.pending if is_discarded else b"")


def check_offer(transition: Transition, key: KeyRecord, report: KeyReport) -> None:
    """Raises AlreadyExistsException if a primary on release 0.3.0 tries to add this region back to a multi-Region key.

    This region was removed from the multi-Region key but kept its copy, and `report` carries a new ReplicateKey. Under
    that release's rules (region version 3) the primary can't undo the removal, so without the error it would keep
    waiting for its replica.
    """
    if report.offer is not None and report.roster is None and roster_of(key).entry(shared_of(key).region).is_dropped:
        raise AlreadyExistsException(
            f"{transition.arn(key)} still exists, and release 0.3.0 can't undo its drop. Upgrade region "
            f"{report.offer.call.region}, or move the primary, and try again."
        )


def follows_dropped_primary(key: KeyRecord, report: KeyReport) -> bool:
    """Whether the region that sent `report` would keep obeying a primary that was removed from the multi-Region key.

    That happens if the sender runs with the rules of release 0.3.0 (region version 3), and its configuration of the key
    ranks as newer than this region's. That release ignores removals, and always keeps the higher-ranked configuration.
    """
    return report.roster is None and report.config.rank > shared_of(key).config.rank
