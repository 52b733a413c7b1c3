"""Reports the archive's progress and its problems, for `status`, metrics and the console."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.archive import ArchiveRecord, load_archive, unarchived_keys
from keycluster.cluster.schema.region.backups import load_recovery_key
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.admin import WAITING_COUNTED_MAX, ArchiveStatus, NodeWarning
from keycluster.node.kms.config import ArchiveConfig
from keycluster.node.kms.upkeep.archive.names import timeline_prefix

LAG_WARNED_S: Final = 15.0


@dataclass(frozen=True, slots=True)
class ArchiverCondition:
    """One node's view of the health of the archive. Only nodes with the `[archive]` setting have one."""

    config: ArchiveConfig
    lag_s: float
    failure: str | None
    """The reason why this node's last access to the store failed."""
    repaired: str | None
    """The reason why this node has recently restarted the archive with a new snapshot."""
    own_key: str | None = None
    """The KMS key of this very region with which the store encrypts the archive, if any.

    Nothing there counts as backed up then, because it would be lost with the region.
    """


def has_settings(archive: ArchiveRecord, config: ArchiveConfig) -> bool:
    return (archive.place, archive.keep_days) == (str(config.objects), config.keep_days)


def archive_status(state: StateReader, condition: ArchiverCondition | None) -> ArchiveStatus | None:
    """Returns the archive's progress and problems, or None if the region has no archive.

    `condition` is None if this node lacks the `[archive]` setting.
    """
    archive, region = load_archive(state), load_region(state)
    if archive is None or region is None:
        return None
    own_key = None if condition is None else condition.own_key
    chain = None if own_key else archive.chain
    is_here = condition is not None and str(condition.config.objects) == archive.place
    return ArchiveStatus(
        place=archive.place,
        timeline=timeline_prefix(region.region, region.region_id, archive.timeline)[:-1] if archive.timeline else None,
        strict=archive.is_strict,
        archived_index=None if chain is None else chain.end,
        archived_at=None if chain is None else archive.time / SECOND,
        last_snapshot=None if chain is None else chain.snapshot.time / SECOND,
        lag_seconds=condition.lag_s if condition is not None and is_here else None,
        waiting_keys=len(unarchived_keys(state, limit=WAITING_COUNTED_MAX)),
        own_key=own_key,
    )


def archive_warnings(state: StateReader, condition: ArchiverCondition | None) -> Iterator[NodeWarning]:
    return (NodeWarning(about="archive", kind=kind, text=text) for kind, text in _problems(state, condition))


def _problems(state: StateReader, condition: ArchiverCondition | None) -> Iterator[tuple[str, str]]:
    archive, region = load_archive(state), load_region(state)
    if region is not None and region.contested_timeline:
        yield (
            "fork",
            (
                f"the archive's timeline {region.contested_timeline} has writes that this region lacks: it was rolled "
                "back or recovered, or a copy has run. Unless that was a drill, repeat lost revocations, and look for "
                "lost keys with `keycluster key take-back`. Then run `keycluster region archive acknowledge`"
            ),
        )
    if condition is None:
        if archive is not None:
            yield (
                "settings",
                (
                    f"the region archives to {archive.place}, but this node has no [archive] setting: add it, or "
                    "remove it everywhere and run `keycluster region archive stop`"
                ),
            )
        return
    config = condition.config
    if archive is not None and not has_settings(archive, config):
        settings = f"{archive.place}, {archive.keep_days} days"
        yield "settings", f"this node's [archive] settings differ from the region's ({settings}): the leader's apply"
    elif load_recovery_key(state) is None:
        yield (
            "recovery-key",
            "the archive needs a recovery key, and new keys and rotations wait: run `keycluster recovery-key create`",
        )
    elif condition.failure is not None:
        yield "store", f"this node can't archive to {config.objects}: {condition.failure}"
    elif condition.lag_s >= LAG_WARNED_S:
        yield "lag", f"the archive in {config.objects} is behind: a disaster would lose the newest writes"
    if condition.repaired is not None:
        yield (
            "repaired",
            (
                f"the archive began again with a snapshot, because {condition.repaired}: all nodes must see the same "
                f"{config.objects}, and nothing else may modify it"
            ),
        )
