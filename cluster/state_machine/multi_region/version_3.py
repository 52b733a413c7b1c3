"""The rules of release 0.3.0 (region version 3) for merging another region's state of a multi-Region key.

A region uses these rules until it upgrades to version 4; `merge.py` has the current ones. Under these rules, if two
regions disagree about a key's configuration, the configuration with the higher version (`rank`) wins outright,
including its list of the key's regions.

Nodes of release 0.3.0 may apply the same Raft log as this code, so the results must not change.
"""

from msgspec.structs import replace

from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.multi_region.links import LinkRecord, LinkState
from keycluster.cluster.schema.multi_region.reports import KeyReport, ReceiveKeyReport
from keycluster.cluster.state_machine.multi_region import materials
from keycluster.cluster.state_machine.multi_region.merge import note_agreement, retaken_role
from keycluster.cluster.state_machine.multi_region.settle import (
    obtainable_pending,
    shared_of,
    with_config,
    with_related,
    with_shared,
)
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import ClusterTime


def accepts(key: KeyRecord, body: ReceiveKeyReport, link: LinkRecord) -> bool:
    """Whether to merge another region's message about a multi-Region key.

    Normally the sender must be in the key's list of regions. But if this region was restored from a backup, the list
    lacks any replica that was created later. So while the link to the sender is catching up (SYNCING), an unlisted
    sender is accepted too, provided that it reports having a copy of the key.
    """
    return body.region in shared_of(key).others or (link.state is LinkState.SYNCING and body.report is not None)


def merge_report(transition: Transition, key: KeyRecord, body: ReceiveKeyReport, report: KeyReport) -> KeyRecord:
    shared = shared_of(key)
    is_up_to_date = report.config.rank >= shared.config.rank
    if report.config.rank > shared.config.rank:
        key = with_shared(key, config=report.config)
    key = materials.merge(transition, key, body, report)
    known = shared.related_in(body.region)
    if report.clock >= known.clock and (is_up_to_date or report.config.revision >= known.offered_at):
        latest = replace(known, clock=report.clock, is_complete=report.is_complete, ready=report.ready, offer=None)
        key = with_related(key, replace(latest, members=report.config.members))
    return note_agreement(transition, key, body, report) if is_up_to_date else key


def merge_absence(transition: Transition, key: KeyRecord, body: ReceiveKeyReport) -> KeyRecord:
    """Returns the multi-Region key, updated after another region reported having no copy, or refused to create one."""
    shared, region, now = shared_of(key), body.region, transition.now
    config = shared.config
    if body.refusal is not None and shared.related_in(region).offer is None:
        return key
    if shared.is_primary:
        return without_member(key, region, now, refusal=body.refusal and replace(body.refusal, region=region))
    if config.handover is not None and shared.updating_with == region:
        return without_member(key, region, now, **retaken_role(shared))
    if region == config.primary and not shared.is_complete and not key.backing_keys:
        return with_shared(key, config=replace(config, members=shared.others))  # The empty key is then deleted.
    return key


def without_member(key: KeyRecord, region: str, now: ClusterTime, **fields: object) -> KeyRecord:
    config = shared_of(key).config
    members, lost = (tuple(one for one in regions if one != region) for regions in (config.members, config.lost))
    return with_config(key, now, members=members, lost=lost, pending=obtainable_pending(key), **fields)
