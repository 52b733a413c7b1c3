"""The sequential model of one alias: the key that it points to, if any.

An alias has its own partition because it can move between keys. The key's partition (key_model.py) checks that the
target key exists and is in a state that allows an alias.
"""

from typing import Final

from keycluster.simulations.checkers.history import Call, OutcomeKind
from keycluster.simulations.checkers.key_model import (
    ALREADY_EXISTS,
    CHANGES,
    DECIDED_BY_REQUEST,
    INVALID_STATE,
    LIMIT_EXCEEDED,
    NOT_FOUND,
)
from keycluster.simulations.checkers.references import key_answered, key_named

NO_TARGET: Final = ""


class AliasModel:
    """Models one alias of one account. The state is the target key's id, or `NO_TARGET` if the alias doesn't exist."""

    initial = NO_TARGET

    def __init__(self, name: str) -> None:
        self._name = name

    def step(self, state: str, call: Call) -> str | None:
        """See `linearizability.Model`."""
        if call.operation == "CompleteKeyDeletion":
            return NO_TARGET if state == key_named(call) else state
        if call.kind is OutcomeKind.REFUSED:
            return state if self._may_refuse(state, call) else None
        after = self._carried_out(state, call)
        return state if after is None and call.kind is OutcomeKind.UNKNOWN else after

    def is_read(self, call: Call) -> bool:
        """See `linearizability.Model`."""
        return call.operation not in CHANGES and call.operation != "CompleteKeyDeletion"

    @staticmethod
    def _may_refuse(state: str, call: Call) -> bool:
        exists = state != NO_TARGET
        if call.code in DECIDED_BY_REQUEST:
            return True
        if call.operation == "CreateAlias":  # The key is validated before the alias.
            return {ALREADY_EXISTS: exists, LIMIT_EXCEEDED: not exists}.get(
                call.code, call.code in (NOT_FOUND, INVALID_STATE)
            )
        if call.operation == "UpdateAlias":  # The alias is validated before its new target.
            return {NOT_FOUND: not exists, INVALID_STATE: exists, LIMIT_EXCEEDED: exists}.get(call.code, False)
        return call.code == NOT_FOUND and not exists

    def _carried_out(self, state: str, call: Call) -> str | None:
        """Returns the state after the call, or None if the call would have been rejected or had a different
        response."""
        exists = state != NO_TARGET
        match call.operation:
            case "CreateAlias":
                return None if exists else key_named(call, "TargetKeyId")
            case "UpdateAlias":
                return key_named(call, "TargetKeyId") if exists else None
            case "DeleteAlias":
                return NO_TARGET if exists else None
            case "ListAliases":
                return state if self._is_listed_right(state, call) else None
            case _:
                return state if key_answered(call) == state else None

    def _is_listed_right(self, state: str, call: Call) -> bool:
        listed = [entry.get("TargetKeyId") for entry in call.value["Aliases"] if entry["AliasName"] == self._name]
        of_key = key_named(call)
        shown = [] if state == NO_TARGET or of_key not in (None, state) else [state]
        return listed == shown
