"""Checks that every error response has an explanation. If all requests are valid, most error codes indicate a bug.

The other checkers compare state-dependent errors with their models. None of them would notice an error that no model
knows, such as a node rejecting a valid request as malformed or not recognising its own operator. This module therefore
lists the error codes that may occur at all.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from keycluster.simulations.checkers.ciphertexts import INVALID_CIPHERTEXT
from keycluster.simulations.checkers.currency import ACCESS_DENIED, INCORRECT_KEY, JUDGES, UNRECOGNISED
from keycluster.simulations.checkers.history import Call, History, OutcomeKind
from keycluster.simulations.checkers.key_model import DECIDED_BY_STATE, INVALID_STATE, KEY_DISABLED, NOT_FOUND
from keycluster.simulations.checkers.partitions import MISMATCH
from keycluster.simulations.checkers.permissions import USES
from keycluster.simulations.checkers.references import (
    key_named,
    managed_key_named,
    sessions_that_leaps_may_end,
    stores_of_keys,
)
from keycluster.simulations.runs import Failure

CHECKER: Final = "refusals"

EXPIRED: Final = "ExpiredTokenException"
THROTTLED: Final = "ThrottlingException"

NEVER_FAILS_BY: Final = frozenset({"NodeNotTrusted", "RequestTooLarge", THROTTLED})
"""Errors that no injected fault can cause. Clients respect their connections' limits, and the clients of an account
together use less than its share of a node. Throttling by a faulty disk has its own code, `AUDIT_DISK`. The one
exception is a call that needs an HSM, which is throttled if a paused or cut-off HSM outlasts its deadline."""

_OF_A_KEY: Final = frozenset({NOT_FOUND, KEY_DISABLED, INVALID_STATE})
_OF_A_BLOB: Final = frozenset({ACCESS_DENIED, INCORRECT_KEY, INVALID_CIPHERTEXT})


_OF_A_KEY_STORE: Final = frozenset(
    {"CustomKeyStoreInvalidStateException", "CloudHsmClusterInvalidConfigurationException"}
)
_OF_ROTATIONS: Final = frozenset({"UnsupportedOperationException"})
"""The error code expected from a rotation operation on a key in a custom key store, since those keys can't be rotated.
"""


def check_refusals(history: History) -> list[Failure]:
    """Reports error responses that nothing explains. All requests in the history must be well-formed."""
    in_stores, ending = set(stores_of_keys(history.calls)), sessions_that_leaps_may_end(history.calls)
    # A failed call by an alias doesn't say which key the alias named.
    in_stores |= {call.arguments["AliasName"] for call in history.calls if key_named(call, "TargetKeyId") in in_stores}
    meanings: dict[str, list[Call]] = {}
    for call in history.calls:
        if call.request_id is not None:
            meanings.setdefault(call.request_id, []).append(call)
    return [
        Failure(CHECKER, f"{call.describe()}: nothing in this run explains it", call.returned_ns)
        for call in history.calls
        if not _is_explained(call, in_stores) and not _had_two_meanings(call, meanings)
        if call.code != EXPIRED or call.access_key_id not in ending
    ]


def _had_two_meanings(call: Call, meanings: Mapping[str, Iterable[Call]]) -> bool:
    """Whether the call's request id was also used by a different request that began before this call was rejected."""
    return call.code == MISMATCH and any(
        (other.operation, other.arguments) != (call.operation, call.arguments) and other.began < call.ended
        for other in meanings.get(call.request_id or "", ())
    )


def _is_explained(call: Call, in_stores: Collection[str]) -> bool:
    if call.kind is OutcomeKind.FAILED:
        needs_hsm = call.key in in_stores or "CustomKeyStoreId" in call.arguments
        return call.code not in NEVER_FAILS_BY or (call.code == THROTTLED and needs_hsm)
    if call.kind is not OutcomeKind.REFUSED:
        return True
    if call.code == UNRECOGNISED:
        return call.access_key_id is not None  # Other access keys are never deactivated.
    if call.code == ACCESS_DENIED and call.operation in USES and (call.access_key_id or managed_key_named(call)):
        return True  # `permissions.py` and `services.py` check this error.
    for codes, is_due in (
        (_OF_A_KEY_STORE, "CustomKeyStoreId" in call.arguments),
        (_OF_ROTATIONS, "Rotat" in call.operation and key_named(call) in in_stores),
        (("InvalidImportTokenException",), call.follows_correction),
        (_OF_A_BLOB, "CiphertextBlob" in call.arguments),
    ):
        if call.code in codes:
            return is_due
    return call.code in (_OF_A_KEY if call.operation in JUDGES else DECIDED_BY_STATE)
