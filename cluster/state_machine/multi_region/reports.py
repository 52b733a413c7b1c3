"""Builds and validates the reports that related keys exchange."""

from typing import Final

from keycluster.cluster.crypto.token import BACKING_KEY_ID_BYTES
from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.schema.commands import REQUEST_ID_BYTES, TIME_MAX
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.limits import check_rotation_period
from keycluster.cluster.schema.multi_region.links import REGION_ID_PATTERN
from keycluster.cluster.schema.multi_region.records import LINEAGE_BYTES, MEMBERS_MAX, ready_material
from keycluster.cluster.schema.multi_region.reports import KeyReport
from keycluster.cluster.schema.multi_region.roster import ENTRIES_MAX, Roster
from keycluster.cluster.state_machine.multi_region.settle import shared_of
from keycluster.cluster.wire.errors import ValidationException

TEXT_CHARACTERS_MAX: Final = 4_096
"""The limit on a foreign caller's ARN, and on a refusal."""


def report_of(key: KeyRecord, to: str) -> KeyReport:
    """Returns the key's report for the region `to`."""
    shared = shared_of(key)
    return KeyReport(
        lineage=shared.lineage,
        spec=key.spec,
        usage=key.usage,
        origin=key.origin,
        public_key=key.public_key,
        config=shared.config,
        clock=shared.clock,
        is_complete=shared.is_complete,
        ready=ready_material(key),
        offer=shared.related_in(to).offer,
        roster=shared.roster,
    )


def is_related(key: KeyRecord, account: str, report: KeyReport | None) -> bool:
    """Whether the key is the account's multi-Region key and, if there is a report, related to the reported one."""
    if key.multi_region is None or key.account != account:
        return False
    mine = key.multi_region.lineage, key.spec, key.usage, key.origin
    return report is None or mine == (report.lineage, report.spec, report.usage, report.origin)


def check_report(report: KeyReport) -> None:
    """Raises ValidationException unless the report can be stored. Another region's bug must not stop this one."""
    config = report.config
    members, handover = config.members, config.handover
    calls = [call for call in (handover, None if report.offer is None else report.offer.call) if call is not None]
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
    is_valid = (
        len(report.lineage) == LINEAGE_BYTES
        and len(members) <= MEMBERS_MAX
        and list(members) == sorted(set(members))
        and all(STORED_REGION_NAME.fullmatch(member) for member in members)
        and config.primary in members
        and len(config.lost) < len(members)
        and all(region in members for region in config.lost)
        and (handover is None or (handover.region in members and handover.region != config.primary))
        and all(0 <= number <= TIME_MAX for number in numbers)
        and all(
            len(one) in (0, BACKING_KEY_ID_BYTES)
            for one in (config.current, config.pending, config.discarded, report.ready)
        )
        and (config.rotation_next is None) == (config.rotation_period_days is None)
        and all(len(call.request_id) <= REQUEST_ID_BYTES for call in calls)
        and all(len(text) <= TEXT_CHARACTERS_MAX for text in texts)
        and (report.roster is None or _is_valid_roster(report.roster))
    )
    if not is_valid:
        raise ValidationException("The report of a multi-Region key is malformed")
    if config.rotation_period_days is not None:
        check_rotation_period(config.rotation_period_days)


def _is_valid_roster(roster: Roster) -> bool:
    regions = [entry.region for entry in roster.entries]
    if len(regions) > ENTRIES_MAX or regions != sorted(set(regions)):
        return False
    return all(
        STORED_REGION_NAME.fullmatch(entry.region)
        and (not entry.sponsor or STORED_REGION_NAME.fullmatch(entry.sponsor))
        and (not entry.region_id or REGION_ID_PATTERN.fullmatch(entry.region_id))
        and 0 <= entry.generation <= TIME_MAX
        and 0 <= entry.overrides <= entry.dropped <= TIME_MAX
        for entry in roster.entries
    )
