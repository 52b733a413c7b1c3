"""The commands and operations for the rotation of key material."""

from typing import Final

from keycluster.cluster.schema.command_parts import Body, NewBackingKey
from keycluster.cluster.schema.declaration import (
    AfterRestore,
    Effect,
    Footprint,
    SentBy,
    audited_internal,
    no_details,
    read,
    size_only,
    write,
)
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.errors import DependencyTimeoutException, KMSInternalException

_ROTATE_AGAIN: Final = "the new key material is lost, and the old encrypts again: rotate the key"


class EnableKeyRotation(Body, frozen=True, tag=13):
    key: str
    period_days: int


class DisableKeyRotation(Body, frozen=True, tag=14):
    key: str


class RotateKeyOnDemand(Body, frozen=True, tag=15):
    key: str
    backing: NewBackingKey | None  # None if the proposer could not find the key. `apply` then returns the error.


class RotateKeyAutomatically(Body, frozen=True, tag=33):
    """Internal: rotates a key that is due. `replaces` is the id of the current backing key, as the proposer saw it."""

    key_id: KeyId
    replaces: bytes
    backing: NewBackingKey


DECLARATIONS: Final = (
    write(
        EnableKeyRotation,
        kms_operation(
            "EnableKeyRotation",
            "Rotates a key automatically every `rotation_period_in_days` (default 365).",
            KeyStates.ENABLED,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key, "rotation_period_in_days": lambda body: body.period_days},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice="enable the key's rotation again"),
    ),
    write(
        DisableKeyRotation,
        kms_operation(
            "DisableKeyRotation",
            "Stops automatic rotation. Existing ciphertexts still decrypt.",
            KeyStates.ENABLED,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=False,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False),
    ),
    write(
        RotateKeyOnDemand,
        kms_operation(
            "RotateKeyOnDemand",
            "Rotates a key, once any archive and replicas have the new material. Existing ciphertexts still decrypt.",
            KeyStates.ENABLED,
            DependencyTimeoutException,
        ),
        sent_by=SentBy.ACCOUNT,
        grows=True,
        cost=lambda body: Footprint(keys=(body.key,)),
        recorded={"key_id": lambda body: body.key},
        resources=("key_id",),
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice=_ROTATE_AGAIN),
    ),
    read(
        kms_operation(
            "GetKeyRotationStatus",
            "Returns a key's automatic rotation settings.",
            KeyStates.ANY,
            DependencyTimeoutException,
        ),
        recorded=("key_id",),
        resources=("key_id",),
    ),
    read(
        kms_operation("ListKeyRotations", "Lists a key's rotations (paginated).", KeyStates.ANY, KMSInternalException),
        recorded=("key_id", "include_key_material", "limit", "marker"),
        resources=("key_id",),
    ),
    audited_internal(
        RotateKeyAutomatically,
        grows=False,
        cost=size_only,
        custody=False,
        event="RotateKey",
        details=no_details,
        restore=AfterRestore(Effect.NEITHER, has_steps=False, advice=_ROTATE_AGAIN),
    ),
)
