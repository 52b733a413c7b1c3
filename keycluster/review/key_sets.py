"""Finds all keys on which a test of a policy holds, without evaluating it for each key.

A set of keys is an integer, whose bit N stands for key N.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from keycluster.cluster.authorisation.request_context import Values
from keycluster.cluster.policies import AccessRequest
from keycluster.cluster.policies.budget import UNLIMITED, Meter
from keycluster.cluster.policies.conditions import Resources, Test, keys_tested

_ONE_KEY: Final = re.compile(r"[^$]*:key/([\w-]+)")
_NO_KEY: Final = re.compile(r"(?:[^:$]*:){5}(?![k*?$]).*")
_WILDCARD: Final = re.compile(r"[*?$]")
_EXACT_OPERATOR: Final = re.compile(r"(ForAnyValue:|ForAllValues:)?String(Not)?(Equals|Like)(IfExists)?")
_OF_KEYS: Final = ("aws:ResourceTag", "kms:ResourceAliases")

_At = tuple[str, str]


def members(keys: int) -> Iterator[int]:
    """Yields the positions of the keys in a set."""
    digits = f"{keys:b}"[::-1]
    place = digits.find("1")
    while place >= 0:
        yield place
        place = digits.find("1", place + 1)


def set_of(places: Iterable[int]) -> int:
    return sum(1 << place for place in set(places))


def first(keys: int) -> int:
    return (keys & -keys).bit_length() - 1


class KeyIndex:
    """The ARNs and condition values of all keys."""

    def __init__(self, arns: Sequence[str], values: Sequence[Values]) -> None:
        self._arns, self._values = arns, values
        self.everything = (1 << len(arns)) - 1
        self._by_id = {arn.rpartition("/")[2]: place for place, arn in enumerate(arns)}
        self._names = {at for each in values for at in each}
        self._with_values: dict[_At, dict[tuple[str, ...], int]] = {}
        self._with_value: dict[_At, dict[str, int]] = {}
        self._by_text: dict[str, int] = {}

    def holding(self, test: Test, written: tuple[str, Any], request: AccessRequest) -> int:
        """Returns the keys on which `test` holds for this request. `written` is its name and its values.

        The request's context has only the values that don't come from a key.
        """
        name, given = written
        patterns = given if isinstance(given, list) else [given]
        text = json.dumps((name, patterns))
        is_of_key = isinstance(test, Resources) or any(key.name in _OF_KEYS for key, _ in keys_tested(test))
        if not is_of_key or "${" in text:  # The outcome may depend on the principal.
            return self._evaluate(test, name, patterns, request)
        if text not in self._by_text:
            self._by_text[text] = self._evaluate(test, name, patterns, request)
        return self._by_text[text]

    def _evaluate(self, test: Test, name: str, patterns: Sequence[Any], request: AccessRequest) -> int:
        if isinstance(test, Resources):
            return self._matching_resources(test, patterns, request)
        is_plain = _EXACT_OPERATOR.fullmatch(name.rpartition(" ")[2]) and all(
            isinstance(pattern, str) and "$" not in pattern for pattern in patterns
        )
        holding, remaining, unmentioned = 0, self.everything, dict[_At, int]()
        while remaining:
            place, read = first(remaining), set[_At]()
            holds, alike = self._holds(test, place, request, read), remaining
            for at in read:
                if at not in unmentioned:
                    unmentioned[at] = self._unmentioned(at, patterns) if is_plain else 0
                equal = self._equal(at)[self._values[place].get(at, ())]
                alike &= unmentioned[at] if unmentioned[at] >> place & 1 else equal
            holding, remaining = holding | (alike if holds else 0), remaining & ~alike
        return holding

    def _matching_resources(self, test: Resources, patterns: Sequence[str], request: AccessRequest) -> int:
        named = [_ONE_KEY.fullmatch(pattern) for pattern in patterns if not _NO_KEY.fullmatch(pattern)]
        candidates = self.everything
        if all(named):
            candidates = set_of(self._by_id[one[1]] for one in named if one and one[1] in self._by_id)
        holding = set_of(place for place in members(candidates) if self._holds(test, place, request, set()))
        return holding | (self.everything & ~candidates if test.are_excluded else 0)

    def _holds(self, test: Test, place: int, request: AccessRequest, read: set[_At]) -> bool:
        """Evaluates the test on one key, and adds the names of the keys' values that it reads to `read`."""

        def context(*at: str) -> tuple[str, ...]:
            if at not in self._names:
                return request.context(*at)
            read.add(at)
            return self._values[place].get(at, ())

        return test.holds(replace(request, resource=self._arns[place], context=context), Meter(UNLIMITED))

    def _equal(self, at: _At) -> Mapping[tuple[str, ...], int]:
        """Groups the keys by their values of one condition key."""
        if at not in self._with_values:
            places = defaultdict(list)
            for place, of_key in enumerate(self._values):
                places[of_key.get(at, ())].append(place)
            self._with_values[at] = {values: set_of(each) for values, each in places.items()}
            self._with_value[at] = defaultdict(int)
            for values, keys in self._with_values[at].items():
                for value in values:
                    self._with_value[at][value] |= keys
        return self._with_values[at]

    def _unmentioned(self, at: _At, patterns: Sequence[str]) -> int:
        """Returns the keys that have values, none of which matches. A test has the same outcome for all of them."""
        others, by_value = self._equal(at).get((), 0), self._with_value[at]
        starts = tuple(_WILDCARD.split(pattern)[0] for pattern in patterns if _WILDCARD.search(pattern))
        for value in ("", *patterns, *((value for value in by_value if value.startswith(starts)) if starts else ())):
            others |= by_value.get(value, 0)
        return self.everything & ~others
