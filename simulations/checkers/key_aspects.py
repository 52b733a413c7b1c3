"""Checks a key's state together with one other aspect at a time, for histories that are too large to search whole.

Calls of unknown outcome make the search long, because each may or may not have happened. Ten of them on different
aspects (a tag, the policy, the description) allow a thousand versions of the key. A single aspect has few versions,
because writes to other aspects only reveal which state allowed them.

If many unknown calls changed the state itself, the last resort is to check an aspect without the state. The part that
contains only the state then checks whether the state allowed those writes.

A linearizable history is linearizable in every part, so every finding in a part is real. This method misses an
impossible order of writes to two aspects if the state doesn't reveal it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, override

from keycluster.simulations.checkers.history import Call, Members, OutcomeKind, ok
from keycluster.simulations.checkers.key_model import (
    ABSENT,
    ABSENT_STATE,
    ENABLED,
    LIMIT_EXCEEDED,
    UNAVAILABLE,
    Key,
    KeyModel,
    tag_pairs,
    without_identities,
)

ASPECTS: Final[dict[str, frozenset[str]]] = {
    "state": frozenset({"deletion_date"}),
    "description": frozenset({"description"}),
    "policy": frozenset({"policy"}),
    "tags": frozenset({"tags"}),
    "rotation": frozenset({"rotation_days", "on_demand_rotations", "rotations", "material"}),
}
"""The fields of `Key` that belong to each aspect, in addition to the state."""

_ABOUT: Final[dict[str, str]] = {
    "DisableKeyRotation": "rotation",
    "EnableKeyRotation": "rotation",
    "PutKeyPolicy": "policy",
    "RotateKeyAutomatically": "rotation",
    "RotateKeyOnDemand": "rotation",
    "TagResource": "tags",
    "UntagResource": "tags",
    "UpdateKeyDescription": "description",
}
"""Maps each operation that writes only one aspect of a key to that aspect."""


STATE: Final = "state"

_SHOWN_BY: Final[dict[str, frozenset[str]]] = {
    "description": frozenset({"DescribeKey"}),
    "policy": frozenset({"GetKeyPolicy"}),
    "tags": frozenset({"ListResourceTags"}),
    "rotation": frozenset({"DescribeKey", "GetKeyRotationStatus", "ListKeyRotations"}),
}
"""The read operations that return each aspect."""


def parts_of(calls: Sequence[Call]) -> Iterator[tuple[str, KeyAspect, Sequence[Call]]]:
    """Splits a key's check into smaller ones, by aspect and by tag. Yields the name, model and calls of each."""
    for aspect in ASPECTS:
        if aspect != "tags":
            yield aspect, KeyAspect(aspect), calls
    keys = {tag["TagKey"] for call in calls for tag in _tags_in(call)}
    for key in sorted(keys):
        yield f"tag {key!r}", KeyAspect("tags"), [_with_one_tag(call, key) for call in calls]


def _tags_in(call: Call) -> Iterable[Members]:
    yield from call.arguments.get("Tags") or ()
    if call.is_ok and call.operation == "ListResourceTags":
        yield from call.value["Tags"]


def _with_one_tag(call: Call, key: str) -> Call:
    """Returns the call with all tags removed except the one named `key`."""
    if call.arguments.get("Tags"):
        return replace(call, arguments={**call.arguments, "Tags": _only(call.arguments["Tags"], key)})
    if call.is_ok and call.operation == "ListResourceTags":
        return replace(call, outcome=ok({**call.value, "Tags": _only(call.value["Tags"], key)}))
    return call


def _only(tags: Iterable[Members], key: str) -> tuple[Members, ...]:
    return tuple(tag for tag in tags if tag["TagKey"] == key)


class KeyAspect:
    """A `linearizability.Model` of a key's state and one other aspect."""

    initial = ABSENT

    def __init__(self, aspect: str) -> None:
        self.aspect = aspect
        self._whole = KeyModel()
        self._hidden = {name: getattr(ABSENT, name) for name in Key._fields if name not in {"state", *ASPECTS[aspect]}}

    def step(self, state: Key, call: Call) -> Key | None:
        if call.code == LIMIT_EXCEEDED and self._is_about_another(call):
            return state  # The limit is on a count that this aspect doesn't track.
        told = {name: value for name, value in _told(call).items() if name in self._hidden}
        after = self._whole.step(state._replace(**told) if told else state, call)
        return None if after is None else after._replace(**self._hidden)

    def is_read(self, call: Call) -> bool:
        return self._whole.is_read(call) or self._is_about_another(call)

    def _is_about_another(self, call: Call) -> bool:
        return _ABOUT.get(call.operation, self.aspect) != self.aspect


def _told(call: Call) -> dict[str, Any]:
    """Returns the fields of `Key` that the response reports. Fields outside the aspect being checked are trusted."""
    read = _READS.get(call.operation)
    return read(call.value, call.arguments) if call.is_ok and read is not None else {}


def _rotations_told(value: Members, arguments: Members) -> dict[str, Any]:
    has_first = arguments.get("IncludeKeyMaterial") == "ALL_KEY_MATERIAL"
    return {"rotations": len(value["Rotations"]) - has_first, "material": None}


_READS: Final[dict[str, Callable[[Members, Members], dict[str, Any]]]] = {
    "DescribeKey": lambda value, _: {
        "description": value["KeyMetadata"].get("Description", ""),
        "material": None,
        "deletion_date": None,
    },
    "GetKeyPolicy": lambda value, _: {"policy": without_identities(value["Policy"])},
    "GetKeyRotationStatus": lambda value, _: {
        "rotation_days": value["RotationPeriodInDays"] if value["KeyRotationEnabled"] else None
    },
    "ListKeyRotations": _rotations_told,
    "ListResourceTags": lambda value, _: {"tags": tuple(sorted(tag_pairs(value["Tags"]).items()))},
}
"""Functions that extract the fields of `Key` from each read operation's response and request."""


class KeyAspectAlone(KeyAspect):
    """A model of one aspect without the key state. A key either doesn't exist, or exists and allows every operation."""

    @override
    def step(self, state: Key, call: Call) -> Key | None:
        if call.is_ok and call.operation == "DescribeKey" and state.state != ABSENT_STATE:
            shown = call.value["KeyMetadata"]["KeyState"]
            state = state if shown == UNAVAILABLE else state._replace(state=shown)
        after = super().step(state, call)
        return after if after is None or after.state == ABSENT_STATE else after._replace(state=ENABLED)

    def seen_in(self, calls: Iterable[Call]) -> list[Call]:
        """Returns the calls that carry information about this aspect."""
        return [call for call in calls if self._says_something(call)]

    def _says_something(self, call: Call) -> bool:
        if call.operation == "CreateKey":
            return True
        if call.operation in _SHOWN_BY[self.aspect]:
            is_hidden = call.operation == "GetKeyRotationStatus" and call.is_ok and not call.value["KeyRotationEnabled"]
            return call.is_ok and not is_hidden  # A key pending deletion also reports rotation as off.
        is_of_state = call.kind is OutcomeKind.REFUSED and call.code != LIMIT_EXCEEDED
        return _ABOUT.get(call.operation) == self.aspect and not is_of_state
