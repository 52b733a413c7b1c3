"""Maps the failures of a custom key store's HSMs to the KMS errors that callers receive.

The error codes are those that AWS's API model lists for each operation. `UNREACHABLE_TEXT` is AWS's own message.
"""

from collections.abc import Mapping
from typing import Final

from keycluster.cluster.schema.operation import Operation
from keycluster.cluster.wire.errors import (
    CloudHsmClusterInvalidConfigurationException,
    CustomKeyStoreInvalidStateException,
    InvalidCiphertextException,
    KmsError,
    KMSInvalidStateException,
    ThrottlingException,
)
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_device_keys import DEVICE_KEY_REFUSAL
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT

UNREACHABLE_TEXT: Final = "KMS cannot communicate with your CloudHSM cluster"
DEVICE_REASON: Final = (
    "Its HSMs respond, but can't use the device key that this call needs: `keycluster hsm status` gives the cause."
)

_TEXTS: Final[Mapping[HsmCode, str]] = {
    HsmCode.KEY_NOT_FOUND: "The CloudHSM cluster does not have the key material of this KMS key.",
    HsmCode.KEY_EXHAUSTED: "This KMS key has reached its encryption limit. It still decrypts; encrypt with a new key.",
    HsmCode.TOO_FEW_COPIES: "The CloudHSM cluster must have active HSMs in at least two Availability Zones.",
    HsmCode.TOKEN_FULL: "The HSMs of the CloudHSM cluster have no capacity for another key.",
    HsmCode.AWAITS_BACKUP: (
        "This KMS key only decrypts until a backup of the restored CloudHSM cluster, and all of its HSMs, have the "
        "key's new material. Run `keycluster hsm backup enable` or `keycluster hsm backup create`."
    ),
    HsmCode.BACKUPS_FAILING: (
        "No HSM of the CloudHSM cluster can store a backup of the key. Repair the automatic backups (`keycluster hsm "
        "backup status` shows the cause), or run `keycluster hsm backup off`."
    ),
}
_ELSEWHERE: Final = frozenset(
    {HsmCode.KEY_NOT_FOUND, HsmCode.NOT_ALLOWED, HsmCode.AWAITS_BACKUP, HsmCode.BACKUPS_FAILING}
)
_CODES: Final[Mapping[str, type[KmsError]]] = {
    "CreateKey": CloudHsmClusterInvalidConfigurationException,
    "GenerateRandom": CustomKeyStoreInvalidStateException,
}
"""The error for an unusable store, by operation, where AWS's API model doesn't list KMSInvalidStateException."""


def may_succeed_elsewhere(refusal: HsmRefusal) -> bool:
    """Whether a request that this HSM rejected may succeed on another.

    Another HSM may have a key or its release, may not have closed our session, or may be able to store a backup.
    """
    return refusal.retryable or refusal.code in _ELSEWHERE


def error_of_refusal(operation: str, refusal: HsmRefusal) -> KmsError:
    if refusal.code is HsmCode.CIPHERTEXT_INVALID:
        return InvalidCiphertextException()
    if refusal.code is HsmCode.THROTTLED:
        return ThrottlingException(THROTTLED_TEXT)
    text = _TEXTS.get(refusal.code, UNREACHABLE_TEXT)
    reason = DEVICE_REASON if refusal.message.startswith(DEVICE_KEY_REFUSAL) else ""
    kind = _CODES.get(operation, KMSInvalidStateException)
    return kind(text, detail=f"an HSM refused: {refusal.code}: {refusal}", reason=reason)


def too_slow() -> KmsError:
    """Returns the error for a call whose deadline has passed while an HSM could still serve it."""
    return ThrottlingException(THROTTLED_TEXT, detail="no HSM responded in time")


def as_modelled(operation: Operation, refusal: KmsError) -> KmsError:
    """Converts the error for an unusable store to one that AWS's model lists for the operation."""
    if refusal.retryable:
        return operation.unavailable(refusal.message)
    return CustomKeyStoreInvalidStateException(refusal.message) if operation.name in _CODES else refusal


def unreachable(operation: str, detail: str) -> KmsError:
    """Returns the error for a store whose HSMs all fail to respond."""
    return _CODES.get(operation, KMSInvalidStateException)(UNREACHABLE_TEXT, detail=detail)
