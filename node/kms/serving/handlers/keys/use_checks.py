"""Checks that the data-plane handlers share. Error codes and messages are AWS's."""

from keycluster.cluster.schema.limits import check_offered
from keycluster.cluster.wire.errors import (
    DRY_RUN_SUCCEEDED,
    DryRunOperationException,
    InvalidKeyUsageException,
    UnsupportedOperationException,
    ValidationException,
)
from keycluster.cluster.wire.operations import RecipientInfo
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Invocation


def usable_key(call: Invocation, reference: str, usage: str, algorithm: str) -> CachedKey:
    """Returns the key that `reference` refers to, after checking permissions, key state, key usage and algorithm."""
    key = call.resolve(reference)
    call.check_state(key)
    check_algorithm(call, key, usage, algorithm)
    return key


def check_algorithm(call: Invocation, key: CachedKey, usage: str, algorithm: str) -> None:
    record = key.record
    if record.usage != usage:
        raise InvalidKeyUsageException(
            f"{key.arn} key usage is {record.usage} which is not valid for {call.operation.name}."
        )
    if algorithm not in key.spec.algorithms[usage]:
        if key.spec.is_pair:
            check_offered("Algorithm", algorithm)
        raise InvalidKeyUsageException(f"Algorithm {algorithm} is incompatible with key spec {record.spec}.")


def check_recipient(recipient: RecipientInfo | None) -> None:
    """Rejects requests with a Recipient, which expect a response that only an attested enclave can read.

    Ignoring the field would return plaintext instead. AWS uses the same error for an unsupported parameter.
    """
    if recipient is not None:
        raise UnsupportedOperationException("The Recipient parameter is not supported.")


def end_dry_run(dry_run: bool | None) -> None:
    """Ends a dry run with the exception by which AWS reports success. Call it after the last check that can fail."""
    if dry_run:
        raise DryRunOperationException(DRY_RUN_SUCCEEDED)


def required[T](value: T | None, member: str) -> T:
    if value is None:
        raise ValidationException(
            f"1 validation error detected: Value at '{member}' failed to satisfy constraint: Member must not be null"
        )
    return value
