"""Compatibility rules for multi-Region keys that are, or were, shared with a region not yet upgraded from 0.3.0.

Such an older region ("version 3" in the code) lists a key's current regions, but keeps no record of removals. So any
region that is missing from the older region's list must be treated as possibly removed (rule M14 of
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
    """Whether a region on release 0.3.0 has created the replica that the latest ReplicateKey asked it for.

    `report` is that region's description of its copy of the key. The result is false for a delayed report about an
    earlier, deleted replica.
    """
    config, related = report.config, shared.related_in(known.region)
    # That release's reports don't acknowledge a ReplicateKey, so the configuration's revision serves as evidence.
    has_seen_offer = config.rank >= shared.config.rank or 0 < related.offered_at <= config.revision
    return known.stage is Stage.JOINED or (has_seen_offer and known.region in config.members)


def possible_drops(roster: Roster, config: KeyConfig, other: Roster, others_config: KeyConfig) -> Iterator[Admission]:
    """Infers which regions release 0.3.0 may have removed from a multi-Region key. It didn't record removals.

    `roster` and `other` are two regions' lists of where the key is replicated, each passed with that region's
    configuration of the key. A region is presumed removed if `roster` has it, but `other` originated in release 0.3.0
    and lacks it. Each such region's entry is yielded, marked as possibly removed (`Stage.UNLISTED`).
    """
    # If `config` is a later revision of `others_config`, then `other` is merely out of date, and implies no removal.
    if other.horizon and not _descends(config, others_config):
        for entry in map(roster.entry, sorted({*roster.listed} - {*other.listed})):
            # Skip regions that were added after `other` left release 0.3.0, and regions whose removal is recorded.
            if entry.generation <= other.horizon and not other.entry(entry.region).is_dropped:
                yield replace(entry, stage=Stage.UNLISTED)


def _descends(config: KeyConfig, earlier: KeyConfig) -> bool:
    """Whether `config`, a configuration of a multi-Region key, is a later revision in the same history as `earlier`.

    Being newer isn't enough, because forcibly promoting a replica to primary can fork the key's history.
    """
    return config.rank > earlier.rank and (not config.promotions or config.rank[:-1] == earlier.rank[:-1])


def entries_for_members(key: KeyRecord, config: KeyConfig, sender: str) -> Iterator[Admission]:
    """Converts a list of a multi-Region key's regions from release 0.3.0 into additions and removals to apply locally.

    The list is `config.members`, as received from the region `sender`. That release doesn't record removals, so the
    list may still include a region whose removal `sender` has missed. No addition is yielded for that region.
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
    """Rejects a ReplicateKey by which a primary on release 0.3.0 tries to add this region back to a multi-Region key.

    That release can't undo a region's removal from a key. If this region was removed and still has its copy (`key`),
    the function raises AlreadyExistsException, so that the primary doesn't wait indefinitely for a new replica.
    """
    if report.offer is not None and report.roster is None and roster_of(key).entry(shared_of(key).region).is_dropped:
        raise AlreadyExistsException(
            f"{transition.arn(key)} still exists, and release 0.3.0 can't undo its drop. Upgrade region "
            f"{report.offer.call.region}, or move the primary, and try again."
        )


def follows_dropped_primary(key: KeyRecord, report: KeyReport) -> bool:
    """Whether the region that sent `report` would keep obeying a primary that was removed from the multi-Region key.

    That happens if the sender hasn't completed its upgrade from release 0.3.0, and its configuration of the key
    ranks as newer than this region's. That release ignores removals, and always keeps the higher-ranked configuration.
    """
    return report.roster is None and report.config.rank > shared_of(key).config.rank
