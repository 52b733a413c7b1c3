"""Builds the descriptions of keys in AWS's responses from their records."""

from msgspec.structs import replace

from keycluster.cluster import features, key_specs
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.schema.iam.services import key_manager
from keycluster.cluster.schema.key_stores.records import load_key_store, state_of
from keycluster.cluster.schema.keys.imports import expiration_model
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.multi_region.records import key_type
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.types import ClusterTime, KeyId
from keycluster.cluster.wire.material_ids import material_digest
from keycluster.cluster.wire.operations import KeyMetadata, MultiRegionConfiguration, MultiRegionKey, UnixSeconds


def unix_seconds(time: ClusterTime) -> UnixSeconds:
    """Converts a time to AWS's format: seconds since 1970, with millisecond precision."""
    return (time // 1_000_000) / 1000


def key_material_id(key_id: KeyId, backing_key_id: bytes) -> str:
    """AWS's `KeyMaterialId` of one rotation: 64 hexadecimal digits. It reveals nothing about the material."""
    return material_digest(key_id, backing_key_id).hex()


def current_material_id(key: KeyRecord) -> str | None:
    """Returns the current `KeyMaterialId`. AWS has one only for symmetric encryption keys outside custom key stores."""
    is_named = key.spec == key_specs.SYMMETRIC_DEFAULT and key.backing_keys and not key.custom_key_store_id
    return key_material_id(key.key_id, key.current.id) if is_named else None


def algorithms_of(key: KeyRecord, usage: str) -> tuple[str, ...] | None:
    """Returns the key's algorithms for `usage`, or None if the key has a different usage."""
    return key_specs.KEY_SPECS[key.spec].algorithms[usage] if key.usage == usage else None


def expiry_of(key: KeyRecord, state: StateReader, now: ClusterTime | None) -> tuple[str | None, UnixSeconds | None]:
    """AWS's ExpirationModel and ValidTo. Both are None unless the key has imported material."""
    if key.imported is None or key.lacks_material(now or applied_time(state)):
        return None, None
    valid_to = min((one.valid_to for one in key.materials if one.is_bound and one.valid_to is not None), default=None)
    return expiration_model(valid_to), None if valid_to is None else unix_seconds(valid_to)


def key_metadata(
    key: KeyRecord, region: RegionRecord, state: StateReader, now: ClusterTime | None = None
) -> KeyMetadata:
    """The key's metadata as DescribeKey returns it: at `now`, or as of the newest command in `state`."""
    key_state = state_of(state, key, now)
    model, valid_to = expiry_of(key, state, now)
    store = load_key_store(state, key.custom_key_store_id) if key.custom_key_store_id else None
    return KeyMetadata(
        aws_account_id=key.account,
        key_id=key.key_id,
        arn=key_arn(region, key.account, key.key_id),
        creation_date=unix_seconds(key.created),
        enabled=key_state is KeyState.ENABLED,
        description=key.description,
        key_usage=key.usage,
        key_state=key_state,
        deletion_date=None if key.deletion_at is None else unix_seconds(key.deletion_at),
        valid_to=valid_to,
        expiration_model=model,
        origin=key.origin,
        custom_key_store_id=key.custom_key_store_id or None,
        cloud_hsm_cluster_id=None if store is None else store.cluster_id,
        key_manager=key_manager(key),
        customer_master_key_spec=key.spec,
        key_spec=key.spec,
        encryption_algorithms=algorithms_of(key, key_specs.ENCRYPT_DECRYPT),
        signing_algorithms=algorithms_of(key, key_specs.SIGN_VERIFY),
        key_agreement_algorithms=algorithms_of(key, key_specs.KEY_AGREEMENT),
        encapsulation_algorithms=algorithms_of(key, key_specs.ENCAPSULATE_DECAPSULATE),
        mac_algorithms=algorithms_of(key, key_specs.GENERATE_VERIFY_MAC),
        multi_region=key.multi_region is not None,
        multi_region_configuration=_multi_region_configuration(key, region),
        pending_deletion_window_in_days=_waiting_window(key),
        current_key_material_id=current_material_id(key),
    )


def new_key_metadata(key: KeyRecord, region: RegionRecord, state: StateReader) -> KeyMetadata:
    """The metadata that `apply` returns for a new key or replica.

    Before version 4, one character of the id decides `KeyManager`. That is wrong for one multi-Region key in 16, but
    all members must store the same outcome.
    """
    metadata = key_metadata(key, region, state)
    if region.version < features.MULTI_REGION_KEY_MANAGER.since and key.key_id[14] == "8":
        return replace(metadata, key_manager="AWS")
    return metadata


def _multi_region_configuration(key: KeyRecord, region: RegionRecord) -> MultiRegionConfiguration | None:
    if key.multi_region is None:
        return None
    config = key.multi_region.config
    members = filter(key.multi_region.has_key_in, config.members)

    def related(name: str) -> MultiRegionKey:
        return MultiRegionKey(arn=key_arn(replace(region, region=name), key.account, key.key_id), region=name)

    return MultiRegionConfiguration(
        multi_region_key_type=key_type(key),
        primary_key=related(config.primary),
        replica_keys=tuple(related(member) for member in members if member != config.primary),
    )


def _waiting_window(key: KeyRecord) -> int | None:
    """Returns the deletion window of a primary that waits for its replicas to be deleted."""
    is_waiting = key.state is KeyState.PENDING_REPLICA_DELETION
    return key.multi_region.deletion_window_days if is_waiting and key.multi_region is not None else None


def days_from(time: ClusterTime, days: int) -> ClusterTime:
    return ClusterTime(time + days * DAY)
