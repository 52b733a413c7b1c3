"""Updates a multi-Region key's *roster*, the list of regions that share it, from commands and other regions' reports.

A report describes the sender's copy of the key. It can change only the entries over which its sender has authority. For
example, a removed region can't add itself again.

Comments cite the numbered rules of docs/internals/decisions/multi-region-keys.md, and call example regions A, B and C.
"""

from collections.abc import Iterator

from msgspec.structs import astuple, replace

from keycluster.cluster.schema.keys.records import KeyConfig, KeyRecord, Rank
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
from keycluster.cluster.state_machine.multi_region import version_3_peers
from keycluster.cluster.state_machine.multi_region.settle import roster_of, shared_of, with_shared
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import LimitExceededException


def with_roster(key: KeyRecord, roster: Roster) -> KeyRecord:
    """Returns the key with a new list of regions. Raises LimitExceededException if the list is too long."""
    if len(roster.listed) > MEMBERS_MAX or len(roster.entries) > ENTRIES_MAX:
        raise LimitExceededException(
            f"A multi-Region key has at most {MEMBERS_MAX - 1} replicas, and {ENTRIES_MAX} regions in its lifetime."
        )
    return with_shared(key, roster=roster)


def with_entry(key: KeyRecord, region: str, **fields: object) -> KeyRecord:
    roster = roster_of(key)
    return with_roster(key, roster.merged(replace(roster.entry(region), **fields)))


def admit(key: KeyRecord, region: str, *, region_id: str, stage: Stage, now: ClusterTime) -> KeyRecord:
    """Returns the multi-Region key with `region` added to the regions that share the key.

    The addition overrides all locally known removals of `region` from the key.
    """
    shared, known = shared_of(key), roster_of(key).entry(region)
    # M1. Otherwise: B's replica is deleted, and A offers another while its clocks are slow. The old entry wins the
    # merge, so B stays gone.
    generation = max(now, 1 + max(known.generation, shared.related_in(region).generation, roster_of(key).horizon))
    fields = {"region_id": region_id, "sponsor": shared.region, "overrides": known.dropped}
    return with_entry(key, region, generation=generation, stage=stage, **fields)


def precedence(config: KeyConfig, roster: Roster) -> tuple[bool, bool, bool, Rank]:
    """Returns the sort key that decides which configuration of a multi-Region key wins if regions disagree.

    A configuration names the primary region, the current material and the rotation schedule. Normally the newer one
    (the higher `rank`) wins. But a region that was removed from the key must not take over by promoting its own copy to
    primary. So a configuration with such a primary loses, even if the region is later added back.
    """
    # M6. With the rank alone: A drops B, B promotes itself, and C, which has missed the drop, follows B. C reports that
    # higher rank, and A steps down for the region that it has dropped. Without `is_alone` and `tenure`, the same
    # happens when A readmits B.
    primary = roster.entry(config.primary)
    return config.primary not in roster.expelled, not config.is_alone, config.tenure >= primary.dropped, config.rank


def with_senders_entry(
    state: StateReader, key: KeyRecord, report: KeyReport, *, region: str, region_id: str
) -> KeyRecord:
    """Returns the multi-Region key, updated with the statement in `report` about whether its sender holds the key.

    The sender, `region`, can report that it has accepted a replica, or that it was removed from the key. A removed
    region can't use a report to rejoin.
    """
    roster = roster_of(key)
    known = roster.entry(region)
    # M3. Otherwise: B is rebuilt and gets a new replica. The old B returns, and its report rebinds the entry to it.
    if not known.is_for(region_id):
        return key
    if report.roster is None:
        has_joined = known.is_listed and version_3_peers.has_joined(shared_of(key), report, known)
        return with_entry(key, region, stage=Stage.JOINED, region_id=region_id) if has_joined else key
    claim = report.roster.entry(region)
    # M2. Otherwise: A no longer lists B. B reports the entry that it still has, and is a member again.
    if claim.is_for(region_id) and report.roster.knows(region) and (known.is_listed or _is_missed(state, key, claim)):
        # M2. Without the cap: A drops B. B reports an admission that overrides any drop to C, which still lists it. C
        # then ignores A's drop, and goes on sharing material with B.
        overrides, generation = min((claim.overrides, claim.generation), (known.overrides, known.generation))
        capped = replace(claim, region_id=region_id, overrides=overrides, generation=generation)
        return with_roster(key, roster.merged(vetted(capped, known, here=shared_of(key).region)))
    return with_entry(key, region, dropped=claim.dropped) if claim.dropped else key


def _is_missed(state: StateReader, key: KeyRecord, claim: Admission) -> bool:
    """Whether to believe a region's claim that it was added to a multi-Region key, if there is no local record of it.

    Such a claim can be true: the primary may have failed before announcing the new replica, or this region may have
    been restored from an older backup. The result is false if the claimant may since have been removed from the key.
    """
    roster, link = roster_of(key), load_link(state, claim.region)
    # M7. If no claim counted: A replicates to C, and is lost before B hears of it. B is promoted, and rotates without
    # C. M2 limits this to regions that can't have been dropped, and whose sponsor is still a member.
    if roster.knows(claim.region) or roster.horizon or not roster.entry(claim.sponsor).is_listed:
        return False
    # M2. Otherwise: A admits B, drops it, is restored from before both, and links B again. B presents A's admission.
    # Operators repeat lost drops before they confirm a held link, but not before they create a new one.
    return claim.sponsor != shared_of(key).region or (link is not None and link.is_restoring)


def knows_own_admission(key: KeyRecord, report: KeyReport, *, region: str, region_id: str) -> bool:
    """Whether `region`, when it sent `report`, knew that it had been added (or added back) to the multi-Region key.

    If not, the report's list of the key's regions must not be merged. For example, while `region` was removed from the
    key, it may have carried on alone and marked all other regions as removed.
    """
    if report.roster is None:
        return True
    claim, known = report.roster.entry(region), roster_of(key).entry(region)
    return claim.admits(region_id) and (claim.overrides, claim.generation) >= (known.overrides, known.generation)


def with_other_entries(state: StateReader, key: KeyRecord, report: KeyReport, *, region: str) -> KeyRecord:
    """Returns the multi-Region key after merging the list of the key's regions that `region` has sent in `report`.

    The sender's entry about itself is handled separately, by `with_senders_entry`.
    """
    shared, roster = shared_of(key), roster_of(key)
    if report.roster is not None:
        ours, theirs = (roster, shared.config), (report.roster, report.config)
        entries = {
            *_accepted_entries(key, report.roster, sender=region),
            *version_3_peers.possible_drops(*ours, *theirs),
            *version_3_peers.possible_drops(*theirs, *ours),
        }
        horizon = report.roster.horizon
    elif precedence(report.config, roster) > precedence(shared.config, roster):
        entries, horizon = {*version_3_peers.entries_for_members(key, report.config, region)}, report.config.revision
    else:
        return key
    merged = roster
    for entry in sorted(entries - {*roster.entries}, key=astuple):
        # M2: the sender's own entry would bypass the cap in `with_senders_entry`.
        if entry.region != region and _fits(state, merged, entry):
            merged = merged.merged(entry)
    return with_roster(key, replace(merged, horizon=max(roster.horizon, horizon)))


def _accepted_entries(key: KeyRecord, reported: Roster, *, sender: str) -> Iterator[Admission]:
    """Yields the trustworthy entries of `reported`, the list of a multi-Region key's regions that `sender` has sent.

    The filter keeps hearsay from undoing a removal. Suppose that a third region, B, was or may have been removed from
    the key. An entry that adds B back is then accepted only if `sender` itself made that addition.
    """
    shared, roster = shared_of(key), roster_of(key)
    for entry in reported.entries:
        known = roster.entry(entry.region)
        is_about_us = entry.region == shared.region
        would_list = entry.stage <= Stage.JOINED
        # Version 3 left no trace of a drop, so under a horizon any unlisted region may have been dropped.
        may_be_dropped = not known.is_listed and (known.dropped != 0 or roster.horizon != 0)
        is_hearsay = would_list and may_be_dropped and version_3_peers.admitted_by(key, entry) != sender
        # M4. Otherwise: A drops B. B continues alone, admits itself, and creates a replica in C. A admits C, whose
        # report lists B. A lists B again, and sends it the next material.
        if is_about_us or not is_hearsay:
            yield vetted(entry, known, here=shared.region)
        elif entry.dropped:
            # M1: a drop counts from any member, even if the admission beside it doesn't.
            yield replace(known, dropped=entry.dropped)


def vetted(entry: Admission, known: Admission, *, here: str) -> Admission:
    """Checks a received record of which region added a replica to a multi-Region key, and returns it corrected.

    The record (`entry`) is false if it says that the local region (`here`) added the replica, but the local record
    (`known`) disagrees. If this region forwarded it, others would take it as first-hand. So the corrected record says
    that the replica's region added itself, a claim that this region doesn't vouch for.
    """
    # M4. Otherwise: B tells C that C has readmitted it. C passes that on, and A believes it as first-hand.
    is_own = (known.sponsor, known.overrides, known.generation) == (here, entry.overrides, entry.generation)
    return entry if is_own or entry.sponsor != here else replace(entry, sponsor=entry.region)


def agrees_on_members(key: KeyRecord, report: KeyReport) -> bool:
    """Whether the sender of `report` will share the multi-Region key only with regions that this region accepts too.

    If not, key material that is sent to it could reach a region that was removed from the key. Reports from release
    0.3.0 lack the data for this check, and always pass.
    """
    if report.roster is None:
        return True
    roster, here = roster_of(key), shared_of(key).region
    others = {*report.roster.listed} - {*roster.listed, here}
    # The sender may merely not have heard of a removal yet. That is harmless if the local entry, once the sender merges
    # it (`Admission.merged`), removes the region there too.
    return all(roster.knows(one) and not roster.entry(one).merged(report.roster.entry(one)).is_listed for one in others)


def lists_more(key: KeyRecord, report: KeyReport) -> bool:
    """Whether this region shares the multi-Region key with a region that the sender of `report` doesn't list.

    If so, this region could pass the sender's key material on to a region that the sender has removed from the key.
    """
    return report.roster is not None and not {*roster_of(key).listed} <= {*report.roster.listed}


def may_supply(key: KeyRecord, report: KeyReport, *, region: str, region_id: str) -> bool:
    """Whether this region may send a multi-Region key's material to `region`.

    Both sides must agree that `region` is one of the key's regions. Also, `region` must not share the key with a third
    region that this one doesn't accept, because it would pass the material on.

    `report` is the recipient's description of its copy of the key. Merge it into `key` before the call.
    """
    # M5. Otherwise: A has dropped B, but C lists B by an admission that A doesn't believe. C pulls A's new material,
    # and B pulls it from C.
    is_merged = knows_own_admission(key, report, region=region, region_id=region_id)
    return shared_of(key).shares_with(region, region_id) and is_merged and agrees_on_members(key, report)


def _fits(state: StateReader, roster: Roster, entry: Admission) -> bool:
    """Whether a multi-Region key's list of regions (`roster`) has capacity for an entry from another region's report.

    If not, the caller skips the entry, but accepts the rest of the report. Rejecting whole reports would let a hostile
    region block its own removal: it could fill the list, so that every report announcing the removal would be rejected.
    """
    # M13. Otherwise: a stolen B fills A's and C's rosters with different invented regions. Their union is too large, so
    # C refuses the report in which A drops B.
    if entry.is_listed and not roster.entry(entry.region).is_listed and len(roster.listed) >= MEMBERS_MAX:
        return False
    if len(roster.entries) < UNLINKED_ENTRIES_MAX or roster.knows(entry.region):
        return True
    return load_link(state, entry.region) is not None
