"""Opens the object store for a node's audit records: the directory or bucket in its configuration."""

from collections.abc import Callable
from pathlib import Path

from keycluster.cluster.environment import Bucket, Environment, ObjectStore
from keycluster.node.audit.digests.content import FOLDERS, TrailPlace
from keycluster.node.audit.retention import Retention, SigningKey
from keycluster.node.config import NodeConfig
from keycluster.node.object_stores.directory_store import DirectoryStore

OBJECTS_FOLDER = "objects"


def place_of(objects: Path | Bucket | None) -> TrailPlace:
    """Returns the bucket name and prefix by which digests refer to the store."""
    if not isinstance(objects, Bucket):
        return FOLDERS
    return TrailPlace(objects.name, f"{objects.prefix}/" if objects.prefix else "")


def object_store(
    config: NodeConfig,
    environment: Environment,
    *,
    signing_key: SigningKey | None = None,
    proven_time: Callable[[], int] | None = None,
) -> tuple[ObjectStore, Retention | None]:
    """Returns the store and, for a directory, its retention. Raises `ObjectStoreUnfit`."""
    audit = config.audit
    if isinstance(audit.objects, Bucket):
        return environment.open_bucket(audit.objects), None
    folder = audit.objects or config.data / OBJECTS_FOLDER
    disk = environment.objects_disk or environment.audit_disk
    retention = Retention(
        folder,
        owner=f"{config.region}_{config.node}",
        disk=disk,
        clock=environment.clock,
        keep_days=audit.keep_days,
        keep_bytes=audit.keep_bytes,
        data=config.data,
        region=config.region,
        signing_key=signing_key,
        proven_time=proven_time,
    )
    return DirectoryStore(folder, disk), retention
