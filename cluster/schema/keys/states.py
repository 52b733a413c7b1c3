"""Checks that a key's state, origin and spec allow an operation.

Source: AWS KMS developer guide, "Key states of AWS KMS keys". That table allows either DisabledException or
KMSInvalidStateException for the use of a key pending deletion. We raise KMSInvalidStateException, as for every other
operation in that state.
"""

from typing import Final

from keycluster.cluster import features
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.key_stores.records import state_of
from keycluster.cluster.schema.keys.records import AWS_KMS, EXTERNAL, KeyRecord, KeyState
from keycluster.cluster.schema.operation import KeyStates, Operation
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.errors import (
    DisabledException,
    KmsError,
    KMSInvalidStateException,
    UnsupportedOperationException,
)

_ENABLED: Final = KeyStates.ENABLED
_ENABLED_KEY: Final = KeyState.ENABLED  # Looking up an enum member takes ten times as long as a global name.

_REFUSALS: Final[dict[tuple[KeyStates, KeyState], tuple[type[KmsError], str]]] = {
    (KeyStates.NOT_PENDING, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.ENABLED, KeyState.DISABLED): (DisabledException, "is disabled."),
    (KeyStates.ENABLED, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.SWITCHED_ON, KeyState.DISABLED): (DisabledException, "is disabled."),
    (KeyStates.SWITCHED_ON, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.PENDING, KeyState.ENABLED): (KMSInvalidStateException, "is not pending deletion."),
    (KeyStates.PENDING, KeyState.DISABLED): (KMSInvalidStateException, "is not pending deletion."),
    (KeyStates.SWITCHABLE, KeyState.PENDING_DELETION): (KMSInvalidStateException, "is pending deletion."),
    (KeyStates.SWITCHABLE, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is pending import."),
    (KeyStates.ENABLED, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is pending import."),
    (KeyStates.SWITCHED_ON, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is pending import."),
    (KeyStates.PENDING, KeyState.PENDING_IMPORT): (KMSInvalidStateException, "is not pending deletion."),
    (KeyStates.ENABLED, KeyState.UNAVAILABLE): (KMSInvalidStateException, "is unavailable."),
    (KeyStates.PENDING, KeyState.UNAVAILABLE): (KMSInvalidStateException, "is not pending deletion."),
}

_REFUSALS.update(
    {
        (states, KeyState.PENDING_REPLICA_DELETION): (KMSInvalidStateException, "is pending replica deletion.")
        for states, state in _REFUSALS
        if state is KeyState.PENDING_DELETION
    }
    | {
        (states, KeyState.CREATING): (KMSInvalidStateException, "is creating.")
        for states in (KeyStates.ENABLED, KeyStates.SWITCHED_ON, KeyStates.SWITCHABLE)
    }
    | {
        (KeyStates.SWITCHABLE, KeyState.UPDATING): (KMSInvalidStateException, "is updating."),
        (KeyStates.PENDING, KeyState.CREATING): (KMSInvalidStateException, "is not pending deletion."),
        (KeyStates.PENDING, KeyState.UPDATING): (KMSInvalidStateException, "is not pending deletion."),
    }
)
_ALSO_REFUSED: Final = {
    KeyState.CREATING: ("GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial"),
    KeyState.UPDATING: (
        "ScheduleKeyDeletion",
        "ReplicateKey",
        "UpdatePrimaryRegion",
        "GetParametersForImport",
        "DeleteImportedKeyMaterial",
    ),
}
"""The operations that a transient state refuses, although it allows others with the same `KeyStates`."""

_ROTATING: Final = ("EnableKeyRotation", "DisableKeyRotation", "RotateKeyOnDemand")
_ORIGINS: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(("EnableKeyRotation", "DisableKeyRotation"), (AWS_KMS,)),
    **dict.fromkeys(("RotateKeyOnDemand", "GetKeyRotationStatus", "ListKeyRotations"), (AWS_KMS, EXTERNAL)),
    **dict.fromkeys(("GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial"), (EXTERNAL,)),
}
"""The operations that are restricted to keys of certain origins."""


def check_key(
    operation: Operation, key: KeyRecord, arn: str, state: StateReader, *, version: int = KNOWN.newest
) -> None:
    """Raises UnsupportedOperationException, DisabledException or KMSInvalidStateException unless `operation` may act on
    `key` now."""
    if (
        operation.name == "RotateKeyOnDemand"
        and version >= features.ROTATION_CHECKS_STATE_FIRST.since
        and not key.custom_key_store_id
    ):
        check_key_state(operation, state_of(state, key), arn)  # Here AWS reports the state before the spec and origin.
    origins = (
        (AWS_KMS,)
        if operation.name == "RotateKeyOnDemand" and version < features.SEVERAL_IMPORTED_MATERIALS.since
        else _ORIGINS.get(operation.name)
    )
    if origins is not None and key.origin not in origins:
        raise UnsupportedOperationException(f"{arn} origin is {key.origin} which is not valid for this operation.")
    if operation.name in _ROTATING and key.spec != SYMMETRIC_DEFAULT:
        raise UnsupportedOperationException(f"{arn} key spec is {key.spec} which is not valid for this operation.")
    check_key_state(operation, state_of(state, key), arn)


def check_key_state(operation: Operation, state: KeyState, arn: str) -> None:
    """Raises DisabledException or KMSInvalidStateException unless `operation` may act on a key in `state`."""
    if state is _ENABLED_KEY and operation.key_states is _ENABLED:  # The hot path: most keys are enabled.
        return
    if operation.key_states is None:
        raise InvariantBroken(f"{operation.name} acts on no key")
    refusal = _REFUSALS.get((operation.key_states, state))
    if refusal is not None:
        error, text = refusal
        raise error(f"{arn} {text}")
    if operation.name in _ALSO_REFUSED.get(state, ()):
        raise KMSInvalidStateException(f"{arn} is {state.lower()}.")
