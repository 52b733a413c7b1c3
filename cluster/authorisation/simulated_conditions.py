"""Validates the condition values that a caller supplies for a simulated request.

A condition key is rejected if a real request of that kind couldn't have it, or if its value is derived from something
else. Otherwise the simulation would describe an impossible request.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from keycluster.cluster.authorisation.request_context import Values
from keycluster.cluster.policies.condition_keys import (
    MFA_PRESENT,
    ConditionKey,
    Source,
    UnknownKey,
    ValueType,
    find_key,
    find_session_claim,
    fold,
)
from keycluster.cluster.policies.operators import parse_date, parse_number
from keycluster.cluster.policies.value_syntax import parse_address
from keycluster.cluster.schema.keys.grants import OPERATIONS
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire.errors import ValidationException

_TIMES: Final = (("aws:CurrentTime", ""), ("aws:EpochTime", ""))
_FOLLOWING: Final = {
    "kms:EncryptionContext": "the encryption context",
    "kms:EncryptionContextKeys": "the encryption context",
    "kms:RequestAlias": "how the key is named",
    "aws:PrincipalTag": "the tags of the principal and its session",
    MFA_PRESENT: "the kind of credentials",
}
_OF_KEYS: Final = frozenset({"aws:ResourceTag", "kms:ResourceAliases"})


def _boolean(text: str) -> None:
    if fold(text) not in ("true", "false"):
        raise ValueError(text)


_READERS: Final[dict[ValueType, Callable[[str], Any]]] = {
    ValueType.BOOL: _boolean,
    ValueType.NUMBER: parse_number,
    ValueType.DATE: parse_date,
    ValueType.SECONDS: parse_date,
    ValueType.ADDRESS: parse_address,
}
"""Parsers by value type. Each raises ValueError for an invalid value."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """The condition values supplied for a simulation. Create an instance with `read`."""

    given: Values
    keys: tuple[ConditionKey, ...]

    @classmethod
    def read(cls, said: Iterable[tuple[str, tuple[str, ...]]]) -> Conditions:
        """Parses condition keys, spelled as in policies, and their values. Raises ValidationException."""
        given: dict[tuple[str, str], tuple[str, ...]] = {}
        keys = []
        for name, values in said:
            try:
                key, part = find_session_claim(name) or find_key(name)
            except UnknownKey as unknown:
                raise ValidationException(str(unknown)) from None
            _check(key, name, values)
            at, found = (
                ((key.name, ""), (part, *values)) if key.source is Source.SESSION else ((key.name, part), values)
            )
            if at in given:
                raise ValidationException(f"{name} is given twice")
            given[at] = found
            keys.append(key)
        return cls(given, tuple(keys))

    @property
    def time(self) -> ClusterTime | None:
        """The simulated time of the request, or None if none was supplied."""
        moment = next((self.given[at][0] for at in _TIMES if at in self.given), None)
        return None if moment is None else ClusterTime(parse_date(moment) * SECOND)

    def first(self, name: str) -> str | None:
        return next(iter(self.given.get((name, ""), ())), None)

    def values_for(self, action: str, of_key: Values) -> Values:
        """Returns the supplied values, except times, for `action` on a key with the condition values `of_key`.

        Raises ValidationException for a condition key that derives from the key, or that `action` never has.
        """
        names_of_key = {name for name, _ in of_key} | (_OF_KEYS if of_key else frozenset())
        for key in self.keys:
            if key.name in names_of_key:
                raise ValidationException(f"{key.name} is determined by the key, so it can't be given")
            if key.actions and action not in key.actions:
                raise ValidationException(f"No request for {action} has {key.name}")
        return {at: values for at, values in self.given.items() if at not in _TIMES}


def _check(key: ConditionKey, name: str, values: tuple[str, ...]) -> None:
    if key.source not in (Source.REQUEST, Source.SESSION):
        raise ValidationException(f"{name} is determined by the principal and action, or is the same in all requests")
    if key.name in _FOLLOWING:
        raise ValidationException(f"{name} is determined by {_FOLLOWING[key.name]}, so it can't be given")
    if len(values) > 1 and not key.is_multi_valued:
        raise ValidationException(f"{name} has one value")
    if key.name == "kms:GrantOperations" and not set(values) <= set(OPERATIONS):
        raise ValidationException(f"{name} contains an operation that grants don't support")
    read = _READERS.get(key.type, str)
    try:
        for value in values:
            read(value)
    except ValueError:
        raise ValidationException(f"{name} has the type {key.type.value}") from None
