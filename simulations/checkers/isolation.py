"""Checks account isolation: no response reveals another account's resources, and no request for them succeeds.

The error that such a request gets depends on how it names the key (docs/reference/aws-compatibility.md), never on
the key's state. These calls therefore carry no information for the other checkers, which check each account separately
(`own_calls`).
"""

from collections.abc import Collection, Iterable
from typing import Any, Final

from keycluster.simulations.checkers.currency import ACCESS_DENIED
from keycluster.simulations.checkers.history import NEVER, NOT_MADE, Call, History, OutcomeKind
from keycluster.simulations.checkers.key_model import NOT_FOUND
from keycluster.simulations.checkers.partitions import MISMATCH
from keycluster.simulations.checkers.references import key_answered
from keycluster.simulations.runs import Failure

CHECKER: Final = "isolation"

NO_KEY_STORE: Final = "CustomKeyStoreNotFoundException"
_KEYS_ASKED: Final = ("KeyId", "TargetKeyId")


def check_isolation(history: History) -> list[Failure]:
    """Checks all accounts of a run together. Finds nothing if the calls have no accounts."""
    return [
        Failure(CHECKER, f"{call.describe()}: {complaint}", call.returned_ns)
        for call, complaint in _complaints(history.calls)
    ]


def own_calls(history: History) -> History:
    """Returns the history without the calls that ask for another account's resources."""
    owners = _Owners(history.calls)
    return History([call for call in history.calls if owners.refusal_due(call) is None], history.events)


def _complaints(calls: Collection[Call]) -> Iterable[tuple[Call, str]]:
    owners = _Owners(calls)
    for call in calls:
        if not call.account:
            continue
        due = owners.refusal_due(call)
        shown = sorted(_accounts_shown(call) - {call.account})
        if shown:
            yield call, f"account {call.account} was shown what belongs to {', '.join(shown)}"
        elif due is not None and call.is_ok:
            yield call, f"it asks for what belongs to another account than {call.account}"
        elif due is not None and call.kind is OutcomeKind.REFUSED and call.code != due:
            yield call, f"what belongs to another account is refused by {due}"
        elif due is not None and call.made not in (NEVER, NOT_MADE):
            yield call, f"it was made, though the key isn't one of account {call.account}"
        elif call.code == MISMATCH and not owners.has_used_id(call):
            yield call, f"only another account than {call.account} had used the request id"


class _Owners:
    """Tracks which account owns each key, key store, blob and request id, from the responses that clients received."""

    def __init__(self, calls: Iterable[Call]) -> None:
        self._keys: dict[str, str] = {}
        self._key_stores: dict[str, str] = {}
        self._blobs: dict[bytes, str] = {}
        self._requests: dict[tuple[str, str], list[Call]] = {}
        for call in calls:
            if call.request_id is not None:
                self._requests.setdefault((call.account, call.request_id), []).append(call)
            if not call.is_ok:
                continue
            key = key_answered(call) if call.operation == "CreateKey" else None
            if key is not None:
                self._keys.setdefault(key, call.account)
            if not isinstance(call.value, dict):
                continue
            if "CiphertextBlob" in call.value:
                self._blobs[call.value["CiphertextBlob"]] = call.account
            if call.operation == "CreateCustomKeyStore":
                self._key_stores[call.value["CustomKeyStoreId"]] = call.account

    def refusal_due(self, call: Call) -> str | None:
        """Returns the error code that the call must get if it asks for another account's resource, and otherwise
        None."""
        if not call.account:
            return None
        if self._key_stores.get(call.arguments.get("CustomKeyStoreId") or "", call.account) != call.account:
            return NO_KEY_STORE
        for member in _KEYS_ASKED:
            reference = call.arguments.get(member)
            if isinstance(reference, str):
                if reference.startswith("arn:"):
                    return None if account_of(reference) == call.account else ACCESS_DENIED
                return NOT_FOUND if self._keys.get(reference, call.account) != call.account else None
        blob = call.arguments.get("CiphertextBlob")
        return ACCESS_DENIED if self._blobs.get(blob or b"", call.account) != call.account else None

    def has_used_id(self, call: Call) -> bool:
        """Whether the caller's account has used this call's request id for a different request."""
        asked = self._requests.get((call.account, call.request_id or ""), ())
        return any((other.operation, other.arguments) != (call.operation, call.arguments) for other in asked)


def account_of(arn: str) -> str:
    return arn.split(":", 5)[4]


def _accounts_shown(call: Call) -> set[str]:
    """Returns the accounts in all ARNs of a response."""
    return {account_of(text) for text in _texts(call.value) if text.startswith("arn:")} if call.is_ok else set()


def _texts(value: Any) -> Iterable[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for member in value.values():
            yield from _texts(member)
    elif isinstance(value, list | tuple):
        for member in value:
            yield from _texts(member)
