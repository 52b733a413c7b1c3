"""Builds and validates the reports in which regions tell each other their state of a multi-Region key."""

from typing import Final

from keycluster.cluster import features
from keycluster.cluster.crypto.token import BACKING_KEY_ID_BYTES
from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.schema.commands import REQUEST_ID_BYTES, TIME_MAX
from keycluster.cluster.schema.keys.records import KeyConfig, KeyRecord, MultiRegion, Provenance
from keycluster.cluster.schema.limits import check_rotation_period
from keycluster.cluster.schema.multi_region.links import REGION_ID_PATTERN
from keycluster.cluster.schema.multi_region.records import LINEAGE_BYTES, MEMBERS_MAX, ready_material
from keycluster.cluster.schema.multi_region.reports import KeyReport
from keycluster.cluster.schema.multi_region.roster import ENTRIES_MAX, Roster
from keycluster.cluster.state_machine.multi_region.settle import announces_deletion, shared_of
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import ValidationException

TEXT_CHARACTERS_MAX: Final = 4_096
"""The maximum length of a caller's ARN, and of an error message, in another region's report."""
_COUNTER_STEP_NS: Final = 1_000_000
_PROVENANCES_MAX: Final = 2


def report_of(key: KeyRecord, to: str, *, version: int) -> KeyReport:
    """Builds the message that describes this region's copy of a multi-Region key to the region `to`.

    `version` is the region version, which determines the features that the message may use.
    """
    shared = shared_of(key)
    return KeyReport(
        lineage=shared.lineage,
        spec=key.spec,
        usage=key.usage,
        origin=key.origin,
        public_key=key.public_key,
        config=_reported_config(shared),
        clock=shared.clock,
        is_complete=shared.is_complete,
        ready=ready_material(key),
        offer=shared.related_in(to).offer,
        roster=shared.roster,
        is_pending_deletion=announces_deletion(key, version),
    )


def _reported_config(shared: MultiRegion) -> KeyConfig:
    """Returns a multi-Region key's configuration (its primary, regions and current material) to send to other regions.

    If this region was removed from the key, it must not influence the others. The result is then a placeholder, which
    never replaces a recipient's real configuration.
    """
    if shared.roster is None or shared.is_member:
        return shared.config
    # Regions on release 0.3.0's rules ignore removals. If a removed region promoted its own copy, and sent the real
    # configuration to one of them, the recipient would accept that copy as the primary.
    first = shared.roster.entries[0].region
    return KeyConfig(first, (first,))


def is_related(key: KeyRecord, account: str, report: KeyReport | None) -> bool:
    """Whether `key` is a multi-Region key of `account`. If a `report` is given, it must describe a copy of `key`."""
    if key.multi_region is None or key.account != account:
        return False
    mine = key.multi_region.lineage, key.spec, key.usage, key.origin
    return report is None or mine == (report.lineage, report.spec, report.usage, report.origin)


def counter_max(version: int, now: ClusterTime) -> int:
    """Returns the highest value accepted for counters, such as revision numbers, in another region's report of a key.

    The higher counter wins a conflict. With a fixed limit, a region could report the maximum, and no later update could
    override that report. The limit therefore rises with time.
    """
    return (
        TIME_MAX if version < features.REPORT_COUNTER_LIMIT.since else TIME_MAX - (TIME_MAX - now) // _COUNTER_STEP_NS
    )


def check_report(report: KeyReport, *, most: int) -> None:
    """Raises ValidationException if another region's description of its copy of a multi-Region key is malformed.

    `most` is the highest value allowed for counters such as revision numbers. Without this check, a bug in the sending
    region could crash the local nodes when they store the report.
    """
    config = report.config
    offer_call = None if report.offer is None else report.offer.call
    calls = [call for call in (config.handover, offer_call) if call is not None]
    numbers = (
        config.promotions,
        config.handovers,
        config.revision,
        config.rotation_next or 0,
        config.tenure,
        report.clock,
    )
    refusal = config.refusal
    texts = [call.principal for call in calls] + (
        [] if refusal is None else [refusal.region, refusal.code, refusal.message]
    )
    material_ids = config.current, config.pending, config.discarded, report.ready

    is_valid = (
        len(report.lineage) == LINEAGE_BYTES
        and _has_valid_members(config)
        # The higher counter wins a conflict, so no later update could override one without a limit (`counter_max`).
        and all(0 <= number <= most for number in numbers)
        and all(len(one) in (0, BACKING_KEY_ID_BYTES) for one in material_ids)
        and (config.rotation_next is None) == (config.rotation_period_days is None)
        # Every node stores these, so the other region must not choose their size.
        and all(len(call.request_id) <= REQUEST_ID_BYTES for call in calls)
        and all(len(text) <= TEXT_CHARACTERS_MAX for text in texts)
        and len(config.provenance) <= _PROVENANCES_MAX
        and all(_is_valid_provenance(one, most) for one in config.provenance)
        and (report.roster is None or _is_valid_roster(report.roster, most))
    )
    if not is_valid:
        raise ValidationException("The report of a multi-Region key is malformed")
    if config.rotation_period_days is not None:
        check_rotation_period(config.rotation_period_days)


def _has_valid_members(config: KeyConfig) -> bool:
    members, handover = config.members, config.handover
    return (
        len(members) <= MEMBERS_MAX
        and list(members) == sorted(set(members))
        and all(STORED_REGION_NAME.fullmatch(member) for member in members)
        and config.primary in members
        and len(config.lost) < len(members)  # A forced promotion never counts the new primary as lost.
        and all(region in members for region in config.lost)
        and (handover is None or (handover.region in members and handover.region != config.primary))
    )


def _is_valid_provenance(provenance: Provenance, most: int) -> bool:
    if len(provenance.material) != BACKING_KEY_ID_BYTES or len(provenance.drops) > ENTRIES_MAX:
        return False
    return all(STORED_REGION_NAME.fullmatch(drop.region) and 0 <= drop.id <= most for drop in provenance.drops)


def _is_valid_roster(roster: Roster, most: int) -> bool:
    regions = [entry.region for entry in roster.entries]
    if len(regions) > ENTRIES_MAX or regions != sorted(set(regions)):
        return False
    if not 0 <= roster.horizon <= most:
        return False
    return all(
        STORED_REGION_NAME.fullmatch(entry.region)
        and (not entry.sponsor or STORED_REGION_NAME.fullmatch(entry.sponsor))
        and (not entry.region_id or REGION_ID_PATTERN.fullmatch(entry.region_id))
        and 0 <= entry.generation <= most
        and 0 <= entry.overrides <= entry.dropped <= most
        for entry in roster.entries
    )
