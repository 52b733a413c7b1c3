"""Computes the evidence of an account's erasure from every place that can have its keys (rule A7).

A place is left out only if it is known to be clean. One that can't be examined now is listed, with the reason.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.accounts.records import SuspensionRecord, due_closure, keys_of, must_outlive_closure
from keycluster.cluster.schema.iam.services import service_of
from keycluster.cluster.schema.key_stores.records import key_stores_of
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.archive import SNAPSHOT_EVERY_NS, ArchiveRecord, load_archive, region_prefix
from keycluster.cluster.schema.region.backups import load_last_backup, load_recovery_key
from keycluster.cluster.schema.region.clock import load_clock
from keycluster.cluster.schema.region.copies import (
    scrubbed_index,
    shared_index,
)
from keycluster.cluster.schema.region.members import MemberState, load_members
from keycluster.cluster.schema.region.rotation import load_rotation
from keycluster.cluster.state_machine.accounts.erasure import has_keys, has_rows
from keycluster.cluster.types import SECOND, AccountId, LogIndex
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.key_ids import MULTI_REGION_PREFIX
from keycluster.node.kms.serving.framework.operator_context import OperatorContext
from keycluster.node.kms.serving.handlers.region.copies import former_places, place_entry, place_text, utc
from keycluster.node.kms.upkeep.archive.survey import Survey, survey_archive

_LOOKED_AT_KEYS: Final = 32


@dataclass(frozen=True, slots=True)
class StateEvidence:
    """The part of the evidence that the replicated state has."""

    closure: SuspensionRecord
    archive: ArchiveRecord | None
    waiting: str | None
    key_stores: tuple[str, ...]
    holders: tuple[admin.RemainingCopy, ...]
    """The nodes, former places and key stores that may still have the keys."""
    wiped: tuple[admin.FormerPlace, ...]
    outside: tuple[admin.RemainingCopy, ...]


def read_evidence(view: StateReader, account: AccountId, closure: SuspensionRecord) -> StateEvidence:
    stores = tuple(store.store_id for store in key_stores_of(view, account))
    former = [one for one in former_places(view) if one.account in (None, account)]
    holders = (
        *(_members(view, closure) if closure.erased else ()),
        *(_holder(one.kind, one.name, place_text(one)) for one in former if one.wiped is None),
        *(_holder("key-store", one, f"key store {one}: its HSMs haven't all confirmed the deletion") for one in stores),
    )
    return StateEvidence(
        closure=closure,
        archive=load_archive(view),
        waiting=_waiting(view, account, closure),
        key_stores=stores,
        holders=holders,
        wiped=tuple(place_entry(one) for one in former if one.wiped is not None),
        outside=tuple(
            admin.RemainingCopy(kind=kind, text=text, is_outside=True) for kind, text in _outside(view, closure)
        ),
    )


async def erasure_of(node: OperatorContext, known: StateEvidence) -> admin.AccountErasure:
    """Adds the archive's timelines to the evidence."""
    closure, archive = known.closure, known.archive
    in_archive = [] if archive is None or closure.erased is None else await _in_archive(node, archive, closure)
    is_pruned = None if archive is None else closure.erased is not None and not in_archive
    is_pruning = archive is not None and (closure.erased is None or any(one.kind == "archive" for one in in_archive))
    holders = (*known.holders, *in_archive)
    return admin.AccountErasure(
        erased=closure.erased and closure.erased / SECOND,
        waiting=known.waiting,
        is_gone_from_region=closure.erased is not None and not holders,
        key_stores_left=known.key_stores,
        archive_loses_keys=_pruning_date(archive, closure) / SECOND if archive and is_pruning else None,
        is_archive_pruned=is_pruned,
        remaining_copies=(*holders, *known.outside),
        wiped_places=known.wiped,
    )


def _holder(kind: str, name: str, text: str) -> admin.RemainingCopy:
    return admin.RemainingCopy(kind=str(kind), name=name, text=text)


def _waiting(view: StateReader, account: AccountId, closure: SuspensionRecord) -> str | None:
    clock = load_clock(view)
    if clock is None or closure.due is None or closure.due > clock.time:
        return None
    if service := service_of(view, account):
        return f"other accounts' keys depend on its service {service}: resume the account"
    if due_closure(view, clock, account) is None:
        return "the region hasn't run for the whole waiting period, or was restored: see `keycluster status`"
    for key in keys_of(view, account, prefix=MULTI_REGION_PREFIX, limit=_LOOKED_AT_KEYS):
        if must_outlive_closure(view, key):
            return f"key {key.key_id} is a primary that may have replicas: delete or drop them"
    if not has_keys(view, account) and not has_rows(view, account):
        return "writes from before the closure, which may have key material, still wait for their audit records"
    return None


def _members(view: StateReader, closure: SuspensionRecord) -> Iterator[admin.RemainingCopy]:
    # Members scrub up to the last deletion. Before version 8, an erasure's own entry didn't count as one.
    needed = min(closure.erased_index, load_rotation(view).erased_at)
    for member in load_members(view):
        if member.state is not MemberState.REMOVED and scrubbed_index(view, member.node) < needed:
            text = f"node {member.node}: it hasn't scrubbed its disk yet, which a running node does within a day"
            yield _holder("node", member.node, text)


def _outside(view: StateReader, closure: SuspensionRecord) -> Iterator[tuple[str, str]]:
    """Yields the copies that others have made or keep. The region can't tell whether they still exist."""
    if load_recovery_key(view) is not None:  # Without one, there has never been a backup or an archived object.
        last, text = load_last_backup(view), "backup files from before the erasure, and regions restored from them"
        if last is not None and (closure.erased is None or last.index < closure.erased_index):
            text += f"; that includes the newest recorded backup, of {utc(last.taken)}"
        yield "backup-files", text
    yield "copies", "copies of nodes' disks or of an archive, such as snapshots and replicas of a bucket"
    # Nothing in the state shows the kinds of keys that the account deleted before its closure.
    known = f"; the erased keys had some in {', '.join(closure.related_regions)}" if closure.related_regions else ""
    yield "related-keys", f"related keys of any multi-Region key that it has had, with their regions' archives{known}"
    known = "; some erased keys were in one" if closure.had_hsm_keys else ""
    yield "hsm-backups", f"the backups and former members of the HSMs of any custom key store that it has had{known}"
    yield "trail", "the audit trail, which has names, aliases and encryption contexts, but no key material"


async def _in_archive(
    node: OperatorContext, archive: ArchiveRecord, closure: SuspensionRecord
) -> list[admin.RemainingCopy]:
    region = node.context.region_record
    directory = region_prefix(region.region, region.region_id)
    try:
        survey = await _survey(node, archive, directory)
    except ObjectStoreFailed as error:
        return [_holder("unknown-archive", archive.place, f"the archive {archive.place}: unknown, because {error}")]
    url = f"{archive.place.removesuffix('/')}/{directory}"
    return await node.read(lambda view: list(_timelines(view, survey, archive, closure, url)))


async def _survey(node: OperatorContext, archive: ArchiveRecord, directory: str) -> Survey:
    if archive.chain is None:
        raise ObjectStoreFailed("its current timeline has no snapshot yet")
    if (store := node.archive_store()) is None:
        raise ObjectStoreFailed(f"node {node.context.node} isn't configured for it")
    return await survey_archive(store, directory, archive.timeline, archive.chain.snapshot)


def _timelines(
    view: StateReader, survey: Survey, archive: ArchiveRecord, closure: SuspensionRecord, url: str
) -> Iterator[admin.RemainingCopy]:
    erased = closure.erased_index

    def may_have_keys(timeline: str, oldest: LogIndex | None) -> bool:
        # In another history the same index is another entry, and the account may never have been erased.
        has_erasure = timeline == archive.timeline or shared_index(view, timeline) >= erased
        return oldest is not None and (oldest < erased or not has_erasure)

    for timeline in sorted(survey.visible.keys() | survey.with_versions.keys()):
        prefix = f"{url}{timeline}/"
        if not may_have_keys(timeline, survey.visible.get(timeline)):
            if may_have_keys(timeline, survey.with_versions.get(timeline)):
                yield _holder("bucket-versions", prefix, f"the bucket's versions of deleted objects in {prefix}")
        elif timeline == archive.timeline:
            date = utc(_pruning_date(archive, closure))
            yield _holder("archive", prefix, f"the archive's current timeline {prefix}, until about {date}")
        else:
            yield _holder("timelines", prefix, f"the timeline {prefix}, which the region doesn't prune")
    for name in survey.strays:
        text = f"the file {url}{name}, which the region can't read and doesn't prune: delete it unless it is new"
        yield _holder("stray-file", url + name, text)
    if survey.versions_failure is not None:
        text = f"the bucket's versions of deleted objects in {url}: unknown, because {survey.versions_failure}"
        yield _holder("unknown-archive", url, text)


def _pruning_date(archive: ArchiveRecord, closure: SuspensionRecord) -> int:
    """The next snapshot lacks the keys, and the older objects go once it is `keep_days` old."""
    return (closure.erased or closure.closes_at or 0) + SNAPSHOT_EVERY_NS + archive.keep_days * DAY
