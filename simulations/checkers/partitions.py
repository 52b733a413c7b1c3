"""Splits a history into one partition per key and alias, each with the calls that carry information about it.

A call that concerns several objects goes into each of their partitions, and may then be linearized at a different
moment in each. This finds fewer bugs than a joint check would, but never rejects a correct history.

The history must come from one account, or from accounts that have no alias names in common.
"""

from collections.abc import Iterable
from dataclasses import replace

from keycluster.cluster.schema.operation import Plane, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.simulations.checkers.history import NOT_MADE, REGISTER, Call, OutcomeKind, ok, unknown
from keycluster.simulations.checkers.key_model import (
    ALREADY_EXISTS,
    CHANGES,
    DECIDED_BY_REQUEST,
    DECIDED_BY_STATE,
    INVALID_STATE,
    LIMIT_EXCEEDED,
    NOT_FOUND,
    ON_ONE_KEY,
)
from keycluster.simulations.checkers.references import alias_named, is_whole_list, key_answered, key_named

BY_ITSELF = frozenset({"CompleteKeyDeletion", "RotateKeyAutomatically"})

RIGHTS_CHANGES = frozenset(
    name
    for name, operation in OPERATIONS.items()
    if operation.plane is Plane.WRITE
    and (operation.service in (Service.IAM, Service.STS) or "Grant" in name or "Sessions" in name)
)
"""IAM, STS, grant and session operations that change permissions. Key policies count as attributes of a key."""

MAY_BE_MADE = (
    CHANGES | BY_ITSELF | RIGHTS_CHANGES | {"DeactivateAccessKey", "ConnectCustomKeyStore", "DisconnectCustomKeyStore"}
)
"""Operations that may have taken effect even if no response confirmed it."""

MISMATCH = "IdempotentParameterMismatchException"
"""The error for a request id that belongs to a different request. Such a call definitely had no effect."""


def merge_repeats(calls: Iterable[Call]) -> list[Call]:
    """Merges the calls that share a request id into one call, lasting from the first start to the first response.

    `idempotency.py` checks that they all got the same response.
    """
    merged: list[Call] = []
    places: dict[str, int] = {}
    for call in sorted(calls, key=lambda call: call.began):
        if call.code == MISMATCH:
            continue
        if call.request_id is None:
            merged.append(call)
            continue
        place = places.setdefault(f"{call.request_id} {call.operation} {call.arguments!r}", len(merged))
        if place == len(merged):
            merged.append(call)
        else:
            merged[place] = _joined(merged[place], call)
    return merged


def _joined(first: Call, repeat: Call) -> Call:
    """Merges a call with its retry. The result starts when the first call did, unless that definitely had no effect."""
    if _had_no_effect(first):
        return repeat
    if _had_no_effect(repeat):
        return first
    answered = [call for call in (first, repeat) if call.kind is not OutcomeKind.UNKNOWN]
    if not answered:
        return first
    earliest = min(answered, key=lambda call: call.ended)
    return replace(earliest, began=first.began, invoked_ns=first.invoked_ns)


def _had_no_effect(call: Call) -> bool:
    return call.kind is OutcomeKind.FAILED or call.made == NOT_MADE


def is_refused_for_caller(call: Call) -> bool:
    """Whether the call was rejected because of the caller or overload, rather than because of the request or the
    state."""
    return call.kind is OutcomeKind.REFUSED and call.code not in DECIDED_BY_REQUEST | DECIDED_BY_STATE


def judged(call: Call) -> Call | None:
    """Returns the call as a model should see it, or None if it carries no information.

    That is the case if it definitely failed, or if it is a read that was rejected because of its caller or has no
    outcome. A write that was rejected because of its caller becomes unknown, since an earlier attempt may have
    succeeded.
    """
    if _had_no_effect(call):
        return None
    if is_refused_for_caller(call):
        return replace(call, outcome=unknown(call.code)) if call.operation in MAY_BE_MADE else None
    if call.kind is OutcomeKind.UNKNOWN and call.operation not in MAY_BE_MADE:
        return None
    return call


class Partitions:
    """The partitions of one history: keys, aliases and the register."""

    def __init__(self, calls: Iterable[Call]) -> None:
        every = [call for call in map(judged, merge_repeats(calls)) if call is not None]
        self.keys: dict[str, list[Call]] = {}
        self.aliases: dict[str, list[Call]] = {}
        self.register = [call for call in calls if call.key == REGISTER]
        self._created = {key: call for call in every if (key := _created_key(call)) is not None}
        self._destructible = {key_named(call) for call in every if call.operation == "CompleteKeyDeletion"}
        for call in every:
            for key in _keys_of(call):
                self.keys.setdefault(key, []).append(call)
            for alias in self._aliases_of(call):
                self.aliases.setdefault(alias, []).append(call)
        self._add_key_lists([call for call in every if call.operation == "ListKeys" and is_whole_list(call)])
        self._add_alias_lists([call for call in every if call.operation == "ListAliases" and is_whole_list(call)])
        self._add_creations([call for call in every if call.operation == "CreateKey" and not call.is_ok])
        for of_alias in self.aliases.values():
            of_alias.extend(call for call in every if call.operation == "CompleteKeyDeletion")

    def _aliases_of(self, call: Call) -> Iterable[str]:
        named = alias_named(call, "AliasName")
        if named is not None and not self._is_ambiguous(call):
            yield named
        if call.operation == "DescribeKey":
            described = alias_named(call)
            if described is not None:
                yield described

    def _is_ambiguous(self, call: Call) -> bool:
        """Whether the call is an UpdateAlias whose NotFoundException could refer to the alias or to the key."""
        if call.operation != "UpdateAlias" or call.code != NOT_FOUND:
            return False
        target = key_named(call, "TargetKeyId")
        created = None if target is None else self._created.get(target)
        return created is None or target in self._destructible or call.began < created.ended

    def _add_creations(self, unanswered: list[Call]) -> None:
        """Adds the CreateKey calls of unknown outcome to each key that no CreateKey response names. One of them must
        have created it."""
        for key, calls in self.keys.items():
            if key not in self._created:
                calls += [call for call in unanswered if call.kind is OutcomeKind.UNKNOWN]

    def _add_key_lists(self, lists: list[Call]) -> None:
        """Adds each ListKeys response to the partitions of all keys, since it shows whether each key existed."""
        listed_in = [(call, frozenset(entry["KeyId"] for entry in call.value["Keys"])) for call in lists]
        for _, listed in listed_in:
            for key in sorted(listed):
                self.keys.setdefault(key, [])
        for call, listed in listed_in:
            there, missing = (replace(call, outcome=ok({"IsListed": is_listed})) for is_listed in (True, False))
            for key, calls in self.keys.items():
                calls.append(there if key in listed else missing)

    def _add_alias_lists(self, lists: list[Call]) -> None:
        for call in lists:
            for entry in call.value["Aliases"]:
                self.aliases.setdefault(entry["AliasName"], [])
        for of_alias in self.aliases.values():
            of_alias.extend(lists)


def _created_key(call: Call) -> str | None:
    return key_answered(call) if call.operation == "CreateKey" else None


def _keys_of(call: Call) -> Iterable[str]:
    if call.operation == "CreateKey":
        created = key_answered(call)
        if created is not None:
            yield created
    elif call.operation in ("CreateAlias", "UpdateAlias"):
        target = key_named(call, "TargetKeyId")
        if target is not None and _tells_of_target(call):
            yield target
    elif call.operation in ON_ONE_KEY | BY_ITSELF:
        key = key_named(call) or key_answered(call)
        if key is not None:
            yield key


def _tells_of_target(call: Call) -> bool:
    """Whether an alias operation carries information about its target key.

    A write without a response doesn't, and UpdateAlias may have been rejected because the alias is missing.
    """
    if call.is_ok or call.code in (INVALID_STATE, LIMIT_EXCEEDED):
        return True
    return call.operation == "CreateAlias" and call.code in (NOT_FOUND, ALREADY_EXISTS)
