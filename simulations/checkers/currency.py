"""Checks contract 2 on the data plane: once a write is acknowledged, no node acts on the state before it.

Both directions are checked. A call must not succeed if an acknowledged write rules it out (the key was disabled or
scheduled for deletion, the alias was moved, the access key was deactivated). A call must not be rejected for a reason
that an acknowledged write removed (the key was enabled or created). `validity.py` computes the states that are possible
during a call, and `JUDGES` compares each response with them.
"""

from collections.abc import Callable, Iterable
from typing import Final

from keycluster.simulations.checkers.history import Call, History, OutcomeKind
from keycluster.simulations.checkers.key_model import (
    ABSENT_STATE,
    DISABLED,
    ENABLED,
    INVALID_STATE,
    KEY_DISABLED,
    NOT_FOUND,
    PENDING,
    PENDING_IMPORT,
)
from keycluster.simulations.checkers.references import alias_named, key_named, name_of
from keycluster.simulations.checkers.validity import (
    ACTIVE,
    ANY_MATERIAL,
    CONNECTED,
    INACTIVE,
    NO_ACCESS_KEY,
    NO_KEY,
    Attribute,
    View,
)
from keycluster.simulations.runs import Failure

CHECKER: Final = "currency"

ACCESS_DENIED: Final = "AccessDeniedException"
UNRECOGNISED: Final = "UnrecognizedClientException"
INCORRECT_KEY: Final = "IncorrectKeyException"

_STATE_OF_REFUSAL: Final = {NOT_FOUND: ABSENT_STATE, KEY_DISABLED: DISABLED, INVALID_STATE: PENDING}

Complaint = str | None
Judge = Callable[[Call, View], Complaint]


def check_currency(history: History) -> list[Failure]:
    """Checks that no response is based on stale state. Skips calls that neither succeeded nor were rejected."""
    view = View(history.calls)
    failures = []
    for call in history.calls:
        if call.kind not in (OutcomeKind.OK, OutcomeKind.REFUSED):
            continue
        for judge in (_judge_access_key, *JUDGES.get(call.operation, ())):
            complaint = judge(call, view)
            if complaint is not None:
                failures.append(Failure(CHECKER, f"{call.describe()}: {complaint}", call.returned_ns))
    return failures


def _judge_access_key(call: Call, view: View) -> Complaint:
    """Checks that the response matches the status of the caller's access key. Applies to all operations."""
    used = call.access_key_id
    if used is None:
        return None
    if call.is_ok:
        return _claim(Attribute.ACCESS_KEY, used, {ACTIVE}, call, view)
    if call.code == UNRECOGNISED:
        return _claim(Attribute.ACCESS_KEY, used, {INACTIVE, NO_ACCESS_KEY}, call, view)
    return None


def _judge_target(call: Call, view: View) -> Complaint:
    """Checks that an alias in the request may have pointed to the key that was used."""
    used = "SourceKeyId" if call.operation == "ReEncrypt" else "KeyId"
    pairs = [(used, used)]
    if call.operation == "ReEncrypt":
        pairs.append(("DestinationKeyId", "KeyId"))
    for asked, answered in pairs:
        alias = alias_named(call, asked)
        if alias is not None and call.is_ok:
            complaint = _claim(Attribute.TARGET, alias, {name_of(call.value[answered])}, call, view)
            if complaint is not None:
                return complaint
    return None


def _judge_state(call: Call, view: View) -> Complaint:
    """Checks that the key may have been enabled if the call succeeded, or else in the state that the error implies."""
    if call.is_ok:
        for key in _used(call):
            complaint = _claim(Attribute.STATE, key, {ENABLED}, call, view)
            store = view.store_of_key.get(key)
            if complaint is None and store is not None:
                complaint = _claim(Attribute.KEY_STORE, store, {CONNECTED}, call, view)
            if complaint is not None:
                return complaint
        return None
    state = _STATE_OF_REFUSAL.get(call.code)
    return None if state is None else _judge_refusal(call, view, state)


def _judge_refusal(call: Call, view: View, state: str) -> Complaint:
    keys = [key for asked in _asked(call, view) for key in asked]
    if state == ABSENT_STATE and NO_KEY in keys:
        return None
    if state == PENDING and not view.store_of_key.keys().isdisjoint(keys):
        return None  # The error may also mean that the key store was disconnected or no HSM was reachable.
    held = {key: view.may_hold(Attribute.STATE, key, call) for key in keys if key != NO_KEY}
    fitting = {state, PENDING_IMPORT} if state == PENDING else {state}
    if not held or any(fitting.intersection(states) for states in held.values()):
        return None
    return f"no key of it may have been {state or 'absent'} then: {_shown(held)}"


def _judge_no_key(call: Call, view: View) -> Complaint:
    """Checks AccessDeniedException, which is returned if the blob's key doesn't exist and the request doesn't name
    it."""
    blob_key = view.key_of_blob.get(call.arguments.get("CiphertextBlob", b""))
    if call.code != ACCESS_DENIED or blob_key is None:
        return None
    return _claim(Attribute.STATE, blob_key, {ABSENT_STATE}, call, view)


def _judge_wrong_key(call: Call, view: View) -> Complaint:
    """Checks IncorrectKeyException: the request must have been able to name a key other than the blob's."""
    member = "SourceKeyId" if call.operation == "ReEncrypt" else "KeyId"
    blob_key = view.key_of_blob.get(call.arguments.get("CiphertextBlob", b""))
    if call.code != INCORRECT_KEY or blob_key is None:
        return None
    named = _named(call, view, member)
    return None if any(key != blob_key for key in named) else f"it named the blob's own key, {blob_key}"


def _judge_material(call: Call, view: View) -> Complaint:
    """Checks that a rotated key no longer encrypts with its old material."""
    if not call.is_ok:
        return None
    member = "DestinationKeyMaterialId" if call.operation == "ReEncrypt" else "KeyMaterialId"
    material, key = call.value.get(member), name_of(call.value["KeyId"])
    held = view.may_hold(Attribute.MATERIAL, key, call)
    if material is None or material in held:
        return None
    if ANY_MATERIAL in held and material not in view.are_over(Attribute.MATERIAL, key, call):
        return None
    return f"{key} was rotated: its material may have been {_shown(held)}, not {material}"


_USES: Final = (_judge_target, _judge_state)
_ENCRYPTS: Final = (*_USES, _judge_material)
_DECRYPTS: Final = (*_USES, _judge_no_key, _judge_wrong_key)

JUDGES: Final[dict[str, tuple[Judge, ...]]] = {
    "Encrypt": _ENCRYPTS,
    "GenerateDataKey": _ENCRYPTS,
    "GenerateDataKeyWithoutPlaintext": _ENCRYPTS,
    "Decrypt": _DECRYPTS,
    "ReEncrypt": (*_DECRYPTS, _judge_material),
    **dict.fromkeys(("Sign", "Verify", "GenerateMac", "VerifyMac"), _USES),
}
"""The checks to run on the responses of each data-plane operation."""


def _claim(attribute: Attribute, subject: str, values: set[str], call: Call, view: View) -> Complaint:
    """Returns a complaint unless the attribute may have had one of `values` during the call."""
    held = view.may_hold(attribute, subject, call)
    if not values.isdisjoint(held):
        return None
    claimed = " or ".join(value or "absent" for value in sorted(values))
    return f"the {attribute.value} of {subject} can't have been {claimed}, only {_shown(held)}"


def _shown(held: object) -> str:
    match held:
        case dict():
            return "; ".join(f"{key}: {_shown(values)}" for key, values in held.items())
        case list():
            return ", ".join(str(value) or "absent" for value in held)
        case _:
            return str(held)


def _used(call: Call) -> Iterable[str]:
    """Returns the keys that a successful call used."""
    yield name_of(call.value["KeyId"])
    if call.operation == "ReEncrypt":
        yield name_of(call.value["SourceKeyId"])


def _asked(call: Call, view: View) -> Iterable[list[str]]:
    """Yields, for each key reference in a call, the keys that it may have resolved to. These can include NO_KEY."""
    blob_key = view.key_of_blob.get(call.arguments.get("CiphertextBlob", b""))
    if blob_key is not None:
        yield [blob_key]
    for member in ("KeyId", "SourceKeyId", "DestinationKeyId"):
        if member in call.arguments:
            yield _named(call, view, member)


def _named(call: Call, view: View, member: str) -> list[str]:
    key, alias = key_named(call, member), alias_named(call, member)
    if key is not None:
        return [key]
    return [] if alias is None else view.may_hold(Attribute.TARGET, alias, call)
