"""Computes the values that attributes of keys, aliases and access keys may have while a call runs.

The data plane isn't linearizable while a write is in flight: until the write is acknowledged, some nodes act on the old
state and some on the new. A call must therefore match *some* state that is possible while it runs. A written value is
possible unless it was definitely overwritten, by a write that began after the first one ended and ended before the call
began.

Control-plane reads are binding too, because a node sends such a response only after all nodes have applied the state
behind it (rule L10 of the design). A value is therefore also ruled out once a read that began after its write ended has
returned a different value, even if the client that overwrote it never got a response.

`WRITES` lists the attributes that each operation writes or reads.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from keycluster.simulations.checkers.history import NEVER, Call, OutcomeKind
from keycluster.simulations.checkers.key_model import (
    ABSENT_STATE,
    DISABLED,
    ENABLED,
    PENDING,
    PENDING_IMPORT,
    UNAVAILABLE,
)
from keycluster.simulations.checkers.partitions import judged, merge_repeats
from keycluster.simulations.checkers.references import (
    access_key_made,
    alias_named,
    key_answered,
    key_named,
    name_of,
    role_taken,
    sessions_that_leaps_may_end,
    stores_of_keys,
)

NO_KEY: Final = ""
"""The target of an alias that doesn't exist."""
ACTIVE, INACTIVE, NO_ACCESS_KEY = "active", "inactive", "absent"
CONNECTED, DISCONNECTED = "connected", "disconnected"
ANY_MATERIAL: Final = "new"
"""Stands for the material created by a rotation, whose id appears only in later responses."""


class Attribute(StrEnum):
    """A mutable attribute whose updates must be visible to later calls."""

    STATE = "key state"  # Per key id: Enabled, Disabled, PendingDeletion, PendingImport or absent.
    TARGET = "alias target"  # Per alias: a key id or NO_KEY.
    MATERIAL = "key material"  # Per key id: the id of the material that encrypts.
    ACCESS_KEY = "access key"  # Per access key id: active, inactive or absent.
    KEY_STORE = "custom key store"  # Per store id: CONNECTED if a Connect may have succeeded, or DISCONNECTED.


INITIAL: Final[dict[Attribute, str]] = {
    Attribute.STATE: ABSENT_STATE,
    Attribute.TARGET: NO_KEY,
    Attribute.MATERIAL: ANY_MATERIAL,
    Attribute.ACCESS_KEY: NO_ACCESS_KEY,
    Attribute.KEY_STORE: DISCONNECTED,
}

Written = tuple[Attribute, str, str]
"""A written value: the attribute, the id of its subject, and the value."""


@dataclass(frozen=True, slots=True)
class Write:
    """A value that was written, or that a read returned."""

    value: str
    began: int
    ended: int
    """The event number at which the write ended, or NEVER if its outcome is unknown. A write of unknown outcome never
    definitely overwrites another, and is never definitely overwritten."""


class _Ended:
    """An index that finds the latest start among the writes that ended before a given event."""

    def __init__(self, writes: Iterable[Write]) -> None:
        self._ends: list[int] = []
        self._last_begun: list[int] = []
        for write in sorted(writes, key=lambda write: write.ended):
            self._ends.append(write.ended)
            self._last_begun.append(max(write.began, self._last_begun[-1] if self._last_begun else -1))

    def last_begun(self, *, before: int) -> int:
        answered = bisect_left(self._ends, before)
        return -1 if answered == 0 else self._last_begun[answered - 1]


class Writes:
    """All writes to one attribute of one subject. Computes the values that are possible during a call."""

    def __init__(self, writes: Iterable[Write], shown: Iterable[Write]) -> None:
        self._writes = sorted(writes, key=lambda write: write.ended)
        self._ends = [write.ended for write in self._writes]
        self._ended = _Ended(self._writes)
        self._shown = {
            value: _Ended(write for write in shown if write.value == value)
            for value in sorted({write.value for write in shown})
        }

    def may_hold(self, call: Call) -> list[str]:
        """Returns the values that are possible at some moment of `call`."""
        found = []
        for write in self._left(call):
            if write.began < call.ended and write.value not in found and not self._was_seen_gone(write, call):
                found.append(write.value)
        return found

    def are_over(self, call: Call) -> set[str]:
        """Returns the values that were definitely overwritten before `call` began."""
        left = self._left(call)
        return {write.value for write in self._writes[: len(self._writes) - len(left)]}

    def _left(self, call: Call) -> list[Write]:
        """Returns the writes that weren't definitely overwritten before `call` began."""
        return self._writes[bisect_left(self._ends, self._ended.last_begun(before=call.began)) :]

    def _was_seen_gone(self, write: Write, call: Call) -> bool:
        """Whether a read returned a different value after `write` ended and before `call` began."""
        return any(
            write.ended < shown.last_begun(before=call.began)
            for value, shown in self._shown.items()
            if value != write.value
        )


# Functions that extract the values that an operation writes or a control-plane read returns.


def _state(value: str) -> Callable[[Call], Iterable[Written]]:
    def write(call: Call) -> Iterable[Written]:
        key = key_named(call)
        if key is not None:
            yield Attribute.STATE, key, value

    return write


def _alias(call: Call) -> Iterable[Written]:
    alias, target = alias_named(call, "AliasName"), key_named(call, "TargetKeyId")
    if alias is not None:
        yield Attribute.TARGET, alias, NO_KEY if call.operation == "DeleteAlias" or target is None else target


def _described(call: Call) -> Iterable[Written]:
    key = key_answered(call)
    if key is None:
        return
    metadata = call.value["KeyMetadata"]
    if metadata["KeyState"] != UNAVAILABLE:
        yield Attribute.STATE, key, metadata["KeyState"]
    material = metadata.get("CurrentKeyMaterialId")
    if material is not None:
        yield Attribute.MATERIAL, key, material
    alias = alias_named(call)
    if alias is not None:
        yield Attribute.TARGET, alias, key


def _rotated(call: Call) -> Iterable[Written]:
    key = key_named(call)
    if key is not None:
        yield Attribute.MATERIAL, key, ANY_MATERIAL


def _rotations_listed(call: Call) -> Iterable[Written]:
    key = key_named(call)
    for rotation in call.value["Rotations"] if call.is_ok and key is not None else ():
        if key is not None and rotation["KeyMaterialState"] == "CURRENT":
            yield Attribute.MATERIAL, key, rotation["KeyMaterialId"]


def _aliases_listed(call: Call) -> Iterable[Written]:
    for entry in call.value["Aliases"] if call.is_ok else ():
        yield Attribute.TARGET, entry["AliasName"], entry.get("TargetKeyId", NO_KEY)


def _access_key_made(call: Call) -> Iterable[Written]:
    made = access_key_made(call)
    if made is not None:
        yield Attribute.ACCESS_KEY, made, ACTIVE


def _access_key_deactivated(call: Call) -> Iterable[Written]:
    yield Attribute.ACCESS_KEY, call.arguments["AccessKeyId"], INACTIVE


def _access_key_updated(call: Call) -> Iterable[Written]:
    status = call.arguments["Status"]
    yield Attribute.ACCESS_KEY, call.arguments["AccessKeyId"], ACTIVE if status == "Active" else INACTIVE


def _key_store(state: str) -> Callable[[Call], Iterable[Written]]:
    return lambda call: [(Attribute.KEY_STORE, call.arguments["CustomKeyStoreId"], state)]


WRITES: Final[dict[str, Callable[[Call], Iterable[Written]]]] = {
    "CreateKey": _described,
    "EnableKey": _state(ENABLED),
    "DisableKey": _state(DISABLED),
    "ScheduleKeyDeletion": _state(PENDING),
    "CancelKeyDeletion": _state(DISABLED),
    "CompleteKeyDeletion": _state(ABSENT_STATE),
    "ImportKeyMaterial": _state(ENABLED),
    "DeleteImportedKeyMaterial": _state(PENDING_IMPORT),
    "DescribeKey": _described,
    "RotateKeyOnDemand": _rotated,
    "RotateKeyAutomatically": _rotated,
    "ListKeyRotations": _rotations_listed,
    "CreateAlias": _alias,
    "UpdateAlias": _alias,
    "DeleteAlias": _alias,
    "ListAliases": _aliases_listed,
    "CreateAccessKey": _access_key_made,
    "DeactivateAccessKey": _access_key_deactivated,
    "iam:CreateAccessKey": _access_key_made,
    "iam:UpdateAccessKey": _access_key_updated,
    "iam:DeleteAccessKey": _access_key_deactivated,
    "sts:AssumeRole": _access_key_made,
    "ConnectCustomKeyStore": _key_store(CONNECTED),
    "DisconnectCustomKeyStore": _key_store(DISCONNECTED),
}

READS: Final = frozenset({"DescribeKey", "ListAliases", "ListKeyRotations"})

_ENDS_OF_ROLES: Final = ("iam:DeleteRole", "iam:DeleteServiceLinkedRole")

SHOWN: Final = frozenset({Attribute.STATE, Attribute.TARGET})
"""Attributes whose values are always named by the call that writes them. For other attributes a read may be the first
to reveal a value, so the read is treated as its write."""


class View:
    """The possible values of all attributes while a call runs."""

    def __init__(self, calls: Iterable[Call]) -> None:
        calls = list(calls)
        every = [call for call in map(judged, merge_repeats(calls)) if call is not None]
        told = [call for call in every if call.kind is not OutcomeKind.REFUSED and call.operation in WRITES]
        self._made = {key_answered(call) for call in told if call.operation == "CreateKey"}
        self._made_access_keys = {access_key_made(call) for call in told}
        writes: defaultdict[tuple[Attribute, str], list[Write]] = defaultdict(list)
        shown: defaultdict[tuple[Attribute, str], list[Write]] = defaultdict(list)
        for call in told:
            ended = ended_everywhere(call)
            for attribute, subject, value in WRITES[call.operation](call):
                into = shown if attribute in SHOWN and call.operation in READS else writes
                into[attribute, subject].append(Write(value, call.began, ended))
        _unname_deleted(told, writes)
        _end_sessions(every, writes)
        self._writes = {of: Writes([*self._initial(*of), *writes[of]], shown[of]) for of in sorted({*writes, *shown})}
        self.key_of_blob = _keys_of_blobs(calls)
        self.store_of_key = stores_of_keys(calls)

    def _initial(self, attribute: Attribute, subject: str) -> list[Write]:
        """Returns the possible values before the history began. Some keys were created without a recorded response."""
        match attribute:
            case Attribute.STATE if subject not in self._made:
                return [Write(ABSENT_STATE, -1, -1), Write(ENABLED, -1, NEVER)]
            case Attribute.ACCESS_KEY if subject not in self._made_access_keys:
                return [Write(ACTIVE, -1, -1)]
            case _:
                return [Write(INITIAL[attribute], -1, -1)]

    def may_hold(self, attribute: Attribute, subject: str, call: Call) -> list[str]:
        writes = self._writes.get((attribute, subject))
        if writes is None:
            return [write.value for write in self._initial(attribute, subject)]
        return writes.may_hold(call)

    def are_over(self, attribute: Attribute, subject: str, call: Call) -> set[str]:
        writes = self._writes.get((attribute, subject))
        return set() if writes is None else writes.are_over(call)


def ended_everywhere(call: Call) -> int:
    """Returns the event by which all nodes had applied the call, or NEVER if it may still take effect."""
    return call.made if call.kind is OutcomeKind.UNKNOWN else call.ended


def _unname_deleted(told: Iterable[Call], writes: dict[tuple[Attribute, str], list[Write]]) -> None:
    """Records that deleting a key also deletes its aliases."""
    for call in told:
        if call.operation == "CompleteKeyDeletion":
            key, ended = key_named(call), ended_everywhere(call)
            for (attribute, _), found in writes.items():
                if attribute is Attribute.TARGET and any(write.value == key for write in found):
                    found.append(Write(NO_KEY, call.began, ended))


def _end_sessions(every: Iterable[Call], writes: dict[tuple[Attribute, str], list[Write]]) -> None:
    """Records that deleting a role revokes its temporary access keys. Keys of a later role with the same name are
    created later, and so aren't affected."""
    every = list(every)
    for access_key in sorted(sessions_that_leaps_may_end(every)):
        writes[Attribute.ACCESS_KEY, access_key].append(Write(INACTIVE, -1, NEVER))
    for call in every:
        if call.operation in _ENDS_OF_ROLES and call.kind is not OutcomeKind.REFUSED:
            role = call.arguments["RoleName"]
            for taken in every:
                if taken.is_ok and role_taken(taken) == role:
                    ended = Write(INACTIVE, call.began, ended_everywhere(call))
                    writes[Attribute.ACCESS_KEY, taken.value["Credentials"]["AccessKeyId"]].append(ended)


def _keys_of_blobs(calls: Iterable[Call]) -> dict[bytes, str]:
    found = {}
    for call in calls:
        if call.is_ok and isinstance(call.value, dict) and "CiphertextBlob" in call.value:
            found[call.value["CiphertextBlob"]] = name_of(call.value["KeyId"])
    return found
