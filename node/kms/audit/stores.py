"""Opens the object store for a node's audit records: the directory or bucket in its configuration."""

from calendar import timegm
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import NamedTuple

from keycluster.cluster.environment import Bucket, Disk, Environment, ObjectStore
from keycluster.cluster.schema.records import StateReader
from keycluster.node.common.concurrency.actors import ActorSpec, OnFailure
from keycluster.node.common.object_stores.directory_store import DirectoryStore
from keycluster.node.kms.audit.digests.content import FOLDERS, TrailPlace
from keycluster.node.kms.audit.gaps import Gap, former_store
from keycluster.node.kms.audit.node_list_writer import NodeListWriter
from keycluster.node.kms.audit.retention import Retention, SigningKey
from keycluster.node.kms.audit.trail_directory import TrailDirectory
from keycluster.node.kms.config import NodeConfig

OBJECTS_FOLDER = "objects"


class AuditStore(NamedTuple):
    store: ObjectStore
    actors: tuple[ActorSpec, ...] = ()
    """The actors that maintain the store, if it is a directory."""
    early_removal: Callable[[], str | None] = lambda: None
    """`Retention.warning`."""


def place_of(objects: Path | Bucket | None) -> TrailPlace:
    """Returns the bucket name and prefix by which digests refer to the store."""
    if not isinstance(objects, Bucket):
        return FOLDERS
    return TrailPlace(objects.name, f"{objects.prefix}/" if objects.prefix else "")


def left_behind(config: NodeConfig, disk: Disk) -> list[Gap]:
    """Returns the period of the files that this node kept on its own disk before it got a store. Blocking.

    Nothing in the new store shows that the trail is older, so a bill would lack those calls and seem complete.
    """
    own, store = config.data / OBJECTS_FOLDER, config.audit.objects
    if store is None or store == own:
        return []
    trail = TrailDirectory(own, disk, config.region)
    newest = max(map(trail.newest_day, trail.accounts()), default=date.min)
    return [] if newest == date.min else [former_store(config.node, timegm((*newest.timetuple()[:3], 23, 59, 59)))]


def object_store(
    config: NodeConfig,
    environment: Environment,
    state: Callable[[], StateReader],
    *,
    signing_key: SigningKey | None = None,
    proven_time: Callable[[], int] | None = None,
) -> AuditStore:
    """Raises `ObjectStoreUnfit`."""
    audit = config.audit
    if isinstance(audit.objects, Bucket):
        return AuditStore(environment.open_bucket(audit.objects))
    folder = audit.objects or config.data / OBJECTS_FOLDER
    disk = environment.objects_disk or environment.audit_disk
    owner = f"{config.region}_{config.node}"
    retention = Retention(
        folder,
        owner=owner,
        disk=disk,
        clock=environment.clock,
        keep_days=audit.keep_days,
        keep_bytes=audit.keep_bytes,
        data=config.data,
        region=config.region,
        signing_key=signing_key,
        proven_time=proven_time,
    )
    node_list = NodeListWriter(folder, owner=owner, disk=disk, state=state)
    actors = (
        ActorSpec("audit retention", retention.run, OnFailure.RESTART),
        ActorSpec("audit node list", node_list.run, OnFailure.RESTART),
    )
    return AuditStore(DirectoryStore(folder, disk), actors, retention.warning)
