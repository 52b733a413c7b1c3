"""Applies the commands for the rotation of key material."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, RotationType, load_key
from keycluster.cluster.schema.keys.rotation import (
    DisableKeyRotation,
    EnableKeyRotation,
    RotateKeyAutomatically,
    RotateKeyOnDemand,
)
from keycluster.cluster.schema.limits import ON_DEMAND_ROTATIONS_MAX, check_rotation_period
from keycluster.cluster.schema.multi_region.records import rotates_itself
from keycluster.cluster.schema.region.archive import load_archive
from keycluster.cluster.state_machine.keys.descriptions import days_from
from keycluster.cluster.state_machine.keys.imports import rotate_to_pending
from keycluster.cluster.state_machine.keys.lifecycle import may_be_outdated
from keycluster.cluster.state_machine.keys.material import hold
from keycluster.cluster.state_machine.multi_region.exposure import with_provenance
from keycluster.cluster.state_machine.multi_region.replicas import check_primary
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.wire import operations
from keycluster.cluster.wire.errors import (
    ConflictException,
    DependencyTimeoutException,
    KMSInvalidStateException,
    LimitExceededException,
)


def enable_key_rotation(transition: Transition, body: EnableKeyRotation) -> operations.EnableKeyRotationResponse:
    """Enables automatic rotation. As in AWS, the period starts now, even if rotation was already enabled."""
    check_rotation_period(body.period_days)
    key = _key_to_rotate(transition, body.key)
    rotation_next = days_from(transition.now, body.period_days)
    transition.change_key(key, rotation_period_days=body.period_days, rotation_next=rotation_next)
    return operations.EnableKeyRotationResponse()


def disable_key_rotation(transition: Transition, body: DisableKeyRotation) -> operations.DisableKeyRotationResponse:
    key = _key_to_rotate(transition, body.key)
    transition.change_key(key, rotation_period_days=None, rotation_next=None)
    return operations.DisableKeyRotationResponse()


def rotate_key_on_demand(transition: Transition, body: RotateKeyOnDemand) -> operations.RotateKeyOnDemandResponse:
    """Rotates a key. The rotation stays in progress until the archive and all replicas, if any, have the material."""
    key = _key_to_rotate(transition, body.key)
    if any(held.awaits_archive for held in key.held):
        # The error is retryable, because that usually takes milliseconds.
        raise DependencyTimeoutException(f"{transition.arn(key)} has new key material that isn't archived yet.")
    if any(held.is_bound for held in key.held) or not (key.imported is not None or rotates_itself(key)):
        raise ConflictException(f"{transition.arn(key)} is being rotated, and waits for its replicas.")
    if key.on_demand_rotations >= ON_DEMAND_ROTATIONS_MAX:
        arn = transition.arn(key)
        raise LimitExceededException(
            "The on-demand rotations limit has been reached for the given keyId. No more on-demand rotations can be "
            f"performed for this key: {arn}",
            until=(
                features.AWS_ROTATION_RESPONSES.since,
                f"{arn} has been rotated on demand {ON_DEMAND_ROTATIONS_MAX} times, which is the limit",
            ),
        )
    if key.imported is not None:
        rotated = rotate_to_pending(transition, key)
    elif body.backing is None:
        raise DependencyTimeoutException("The node that was asked had not heard of the key yet: try again")
    else:
        rotated = with_new_material(transition, key, body.backing, RotationType.ON_DEMAND)
    transition.put_key(rotated, replacing=key)
    return operations.RotateKeyOnDemandResponse(
        key_id=key.key_id if transition.version < features.AWS_ROTATION_RESPONSES.since else transition.arn(key)
    )


def rotate_key_automatically(transition: Transition, body: RotateKeyAutomatically) -> None:
    """Rotates a key that is due.

    Raises KMSInvalidStateException if it isn't, or not any more: another leader may have rotated it already.
    """
    key = load_key(transition.state, body.key_id)
    if (
        key is None
        or key.state is not KeyState.ENABLED
        or key.rotation_next is None
        or key.rotation_period_days is None
        or key.rotation_next > transition.now
        or key.current.id != body.replaces
        or not rotates_itself(key)
        or may_be_outdated(transition, key)
    ):
        raise KMSInvalidStateException("The key is not due for rotation")
    rotated = with_new_material(transition, key, body.backing, RotationType.AUTOMATIC)
    rotation_next = days_from(transition.now, key.rotation_period_days)
    transition.put_key(replace(rotated, rotation_next=rotation_next), replacing=key)


def _key_to_rotate(transition: Transition, reference: str) -> KeyRecord:
    key = transition.key(reference)
    if key.multi_region is not None:
        check_primary(transition, key)
    return key


def with_new_material(
    transition: Transition, key: KeyRecord, backing: NewBackingKey, rotation: RotationType
) -> KeyRecord:
    """Returns the key with new material. It is held if it must first reach the archive or the key's replicas."""
    rotated = transition.add_backing_key(key, backing, rotation)
    if key.multi_region is None and load_archive(transition.state) is None:
        return rotated
    material = rotated.backing_keys[-1]
    held = hold(key, material)
    return held if key.multi_region is None else with_provenance(held, material.id, transition.now)


HANDLERS: Final[Handlers] = {
    EnableKeyRotation: enable_key_rotation,
    DisableKeyRotation: disable_key_rotation,
    RotateKeyOnDemand: rotate_key_on_demand,
    RotateKeyAutomatically: rotate_key_automatically,
}
