"""Strings in policies: wildcards, policy variables, and matching at a cost that is known in advance.

`*` matches any characters, and `?` matches one. A tenant writes the patterns and chooses the values, so matching never
backtracks: the pieces between two `*` are searched from left to right, and the first position of a piece is as good as
any later one.

Parsing, compiling and matching each require a `Meter`, and charge it before they work (`budget.py`). Only a `Matcher`
can run a compiled pattern.

A value that replaces a variable is taken literally: a `*` in it is not a wildcard.

Source: IAM User Guide, "Condition operators" (wildcards), "Variables and tags".
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import repeat
from operator import contains
from typing import Any, Final

from msgspec import Struct

from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import Meter
from keycluster.cluster.policies.condition_keys import ConditionKey, fold

FindKey = Callable[[str, bool], tuple[ConditionKey, str]]
"""Returns a policy variable's condition key and suffix, given its name and whether it has a default."""

LOOKUP_STEPS: Final = 200
PREFIX_STEPS: Final = 20
PATTERN_STEPS: Final = 600
PIECE_STEPS: Final = 250
LETTER_STEPS: Final = 700
POSITION_STEPS: Final = 100
"""The cost, per character of the value, of searching for a part of a pattern that has a `?` and lies between two `*`.

`LETTER_STEPS` is added for each letter of that part.
"""
TOKEN_STEPS: Final = 1_500
SUBSTITUTED_CHARACTER_STEPS: Final = 2
"""The cost per character of substituting a string's variables, in addition to `TOKEN_STEPS` per token."""
SPLIT_STEPS: Final = 700
PARTS_STEPS: Final = 500
"""The cost of comparing the literal parts of one pattern in `matches_parts`."""
READ_STAR_STEPS: Final = 1_000
READ_MARK_STEPS: Final = 5_000
READ_VARIABLE_STEPS: Final = 3_000

_VARIABLES: Final = re.compile(r"(\$\{[^}]*\}?)")
_VARIABLE: Final = re.compile(r"\$\{([^,{}']+)(?:, '([^']*)')?\}")
_STARS: Final = re.compile(r"\*\*+")
_SPECIAL: Final = {"${*}": "*", "${?}": "?", "${$}": "$"}


class Glob(Struct, frozen=True, gc=False):
    """A string with at least one `*` or `?`, all of which are wildcards."""

    text: str


class Variable(Struct, frozen=True, gc=False):
    """A policy variable: `${aws:username}` or `${aws:username, 'default'}`."""

    key: ConditionKey
    part: str
    default: str | None

    def value(self, question: AccessRequest) -> str | None:
        """Returns the variable's value in this request, or else its default, which may be None."""
        values = self.key.values(question, self.part)
        return values[0] if values else self.default


Token = str | Glob | Variable
Template = tuple[Token, ...]
ValueOf = Callable[[Variable], str | None]

EVERYTHING: Final[Template] = (Glob("*"),)


class BadVariable(ValueError):
    """A policy variable that is malformed, or that refers to a multi-valued key."""


class Matcher(Struct, frozen=True, eq=False, gc=False):
    """A predicate on one value, together with its worst-case cost.

    The predicate takes `_operand` as its first argument. A closure would be several more objects that the garbage
    collector scans for each cached policy, and so would lists and sets in the operand.
    """

    _predicate: Callable[[Any, str], bool]
    _operand: Any
    steps: int
    steps_per_character: int = 1

    def matches(self, value: str, meter: Meter) -> bool:
        meter.spend(self.steps + len(value) * self.steps_per_character)
        return self._predicate(self._operand, value)

    def each(self, values: Sequence[str], meter: Meter) -> Iterator[bool]:
        """Charges for all values, and matches them lazily."""
        meter.spend(self.cost(len(values), sum(map(len, values))))
        return map(self._predicate, repeat(self._operand), values)

    def either(self, other: Matcher) -> Matcher:
        steps_per_character = self.steps_per_character + other.steps_per_character
        return Matcher(Matcher._matches_either, (self, other), self.steps + other.steps, steps_per_character)

    @staticmethod
    def _matches_either(both: tuple[Matcher, Matcher], value: str) -> bool:
        first, second = both
        return first._predicate(first._operand, value) or second._predicate(second._operand, value)

    def of_folded(self) -> Matcher:
        """Returns a matcher that folds a value's case first. Its cost is that for ASCII values."""
        return Matcher(Matcher._matches_folded, self, self.steps + LOOKUP_STEPS, self.steps_per_character + 1)

    def _matches_folded(self, value: str) -> bool:
        return self._predicate(self._operand, fold(value))

    def cost(self, values: int, characters: int) -> int:
        """Returns the steps needed to match `values` values with a total length of `characters`."""
        return values * self.steps + characters * self.steps_per_character


NOTHING: Final = Matcher(contains, (), 0, 0)


_State = dict[str, "_State"]
"""Maps a pattern's next character to the next state. The state of a matching pattern also has the key `_END`."""
_END: Final = ""


class PatternsOf:
    """The set of all patterns that match one short name, as a finite automaton over a pattern's characters.

    A test compiles nothing, so it needs no meter. Each character except `*` consumes one of the name's, which bounds
    the number of moves by twice the name's length.
    """

    def __init__(self, name: str) -> None:
        # Bit n of a state's number is set if the pattern so far matches the name's first n characters.
        all_prefixes = (2 << len(name)) - 1
        positions = {
            letter: sum(1 << place for place, each in enumerate(name) if letter in (each, "?")) for letter in f"{name}?"
        }
        states: dict[int, _State] = {}

        def state(prefixes: int) -> _State:
            if prefixes not in states:
                states[prefixes] = {_END: {}} if prefixes >> len(name) else {}
                moves = {letter: (prefixes & places) << 1 for letter, places in positions.items()}
                moves["*"] = (prefixes | -prefixes) & all_prefixes
                states[prefixes].update({letter: state(then) for letter, then in moves.items() if then})
            return states[prefixes]

        self._start = state(1)
        self._stars_max = len(name) + 1

    def includes(self, pattern: str) -> bool:
        if len(pattern) >= 2 * self._stars_max:
            pattern = _STARS.sub("*", pattern, self._stars_max)  # No later run of stars is reached.
        state = self._start
        try:
            for letter in pattern:
                state = state[letter]
        except KeyError:
            return False
        return _END in state


def parse(text: str, meter: Meter, *, wildcards: bool, find_variable: FindKey | None) -> Template:
    """Splits a policy's string into tokens. Without `find_variable`, `${…}` is treated as literal text.

    Raises BadVariable, or UnknownKey for a variable that no node knows.
    """
    if find_variable is None or "${" not in text:
        return (glob(text) if wildcards else text,)
    meter.unless_legacy().spend(text.count("${") * READ_VARIABLE_STEPS)
    tokens: list[Token] = []
    for piece in _VARIABLES.split(text):
        if piece.startswith("${"):
            tokens.append(_SPECIAL.get(piece) or _variable(piece, find_variable))
        elif piece:
            tokens.append(glob(piece) if wildcards else piece)
    return joined(tokens)


def charge_wildcards(text: str, meter: Meter) -> None:
    if not meter.is_legacy:
        meter.spend(text.count("*") * READ_STAR_STEPS + text.count("?") * READ_MARK_STEPS)


def legacy_steps(texts: Iterable[str], meter: Meter) -> int:
    """The steps that a legacy meter is charged in advance for these strings' wildcards and variables, or else 0."""
    if not meter.is_legacy:
        return 0
    text = "".join(texts)
    stars = text.count("*") * READ_STAR_STEPS
    return stars + text.count("?") * READ_MARK_STEPS + text.count("${") * READ_VARIABLE_STEPS


def glob(text: str) -> str | Glob:
    """The token for a string in which `*` and `?` are wildcards."""
    return Glob(text) if "*" in text or "?" in text else text


def _variable(text: str, find_variable: FindKey) -> Variable:
    found = _VARIABLE.fullmatch(text)
    if found is None:
        raise BadVariable(f"{text} is not a policy variable")
    key, part = find_variable(found[1], found[2] is not None)
    if key.is_multi_valued:
        raise BadVariable(f"{found[1]} can have several values, so it can't be a policy variable")
    return Variable(key, part, found[2])


def joined(tokens: Iterable[Token]) -> Template:
    """Merges adjacent literal tokens, so that a string without variables or wildcards has at most one token."""
    result: list[Token] = []
    texts: list[str] = []
    for token in (*tokens, None):
        if isinstance(token, str):
            texts.append(token)
            continue
        if texts:
            result.append("".join(texts))
            texts.clear()
        if token is not None:
            result.append(token)
    return tuple(result)


def has_variables(template: Template) -> bool:
    return Variable in map(type, template)


def resolve(template: Template, value_of: ValueOf, meter: Meter) -> Template | None:
    """Substitutes values for variables. Returns None if one has no value: the template then matches nothing."""
    meter.spend(TOKEN_STEPS * (1 + len(template)))
    tokens: list[Token] = []
    characters = 0
    for token in template:
        resolved = value_of(token) if isinstance(token, Variable) else token
        if resolved is None:
            return None
        if isinstance(resolved, Glob):
            meter.spend(legacy_steps([resolved.text], meter) + len(resolved.text))
        else:
            characters += len(resolved)
        tokens.append(resolved)
    meter.spend(SUBSTITUTED_CHARACTER_STEPS * characters)
    return joined(tokens)


def literal(template: Template) -> str | None:
    """Returns the only string that a parsed policy string matches, or None if it has wildcards or variables."""
    if not template:
        return ""
    return template[0] if len(template) == 1 and isinstance(template[0], str) else None


class _Gapped:
    """A part of a pattern that contains `?` wildcards but no `*`."""

    __slots__ = ("_length", "texts")

    def __init__(self, texts: list[str]) -> None:
        self.texts = texts
        """The strings before, between and after the `?` wildcards."""
        self._length = sum(map(len, texts)) + len(texts) - 1

    def __len__(self) -> int:
        return self._length

    def is_at(self, value: str, position: int) -> bool:
        """Whether the piece matches at `position`. The caller must ensure that the value is long enough."""
        for text in self.texts:
            if not value.startswith(text, position):
                return False
            position += len(text) + 1
        return True

    def find(self, value: str, start: int, end: int) -> int:
        """Returns the first match between `start` and `end`, or -1. All positions are tried in parallel, as bits."""
        if end - self._length < start:
            return -1
        candidates = (1 << (end - self._length + 1)) - (1 << start)
        positions: dict[str, int] = {}
        offset = 0
        for text in self.texts:
            for index, letter in enumerate(text, offset):
                if letter not in positions:
                    positions[letter] = _positions(value, letter)
                candidates &= positions[letter] >> index
                if not candidates:
                    return -1
            offset += len(text) + 1
        return (candidates & -candidates).bit_length() - 1


def _positions(value: str, letter: str) -> int:
    """Returns the positions of a letter in the value as a bit set: bit n for position n."""
    return int("1".join(["0" * len(between) for between in value.split(letter)])[::-1] or "0", 2)


Pattern = tuple[str | _Gapped, ...]
"""A wildcard pattern, split into the parts before, between and after its `*` wildcards."""
Parts = tuple[tuple[tuple[int, str], ...], tuple[tuple[int, Pattern], ...]]
"""A pattern's parts between colons, with their positions: the literal ones, and those with wildcards."""


def pattern_of(template: Template, meter: Meter) -> Pattern:
    """Splits a parsed policy string, which must have no variables, at its `*` wildcards."""
    if len(template) == 1 and isinstance(template[0], Glob) and "?" not in template[0].text:
        charge_wildcards(template[0].text, meter)
        return tuple(template[0].text.split("*"))
    pieces = [[""]]
    for token in template:
        if isinstance(token, Glob):
            charge_wildcards(token.text, meter)
            (first, *rest), *others = [piece.split("?") for piece in token.text.split("*")]
            pieces[-1][-1] += first
            pieces[-1] += rest
            pieces += others
        elif isinstance(token, str):
            pieces[-1][-1] += token
    return tuple(texts[0] if len(texts) == 1 else _Gapped(texts) for texts in pieces)


def _pattern_steps(pattern: Pattern) -> tuple[int, int]:
    """The worst case of `_matches`: steps for each value, and for each of its characters."""
    steps, per_character, longest = PATTERN_STEPS, 0, 0
    for place, piece in enumerate(pattern):
        is_searched = 0 < place < len(pattern) - 1
        if isinstance(piece, str):
            steps += (PIECE_STEPS if is_searched else 0) + len(piece) // 4
            longest = max(longest, len(piece)) if is_searched else longest
        else:
            steps += PIECE_STEPS * (1 + len(piece.texts)) + len(piece) * (LETTER_STEPS if is_searched else 1)
            per_character += POSITION_STEPS + 4 * len(piece) if is_searched else 0
    return steps, per_character + longest  # Each search begins where the last one ended.


def _matches(pattern: Pattern, value: str) -> bool:
    first, last = pattern[0], pattern[-1]
    position, end = len(first), len(value) - len(last)
    if end < position if len(pattern) > 1 else end != 0:
        return False
    if not (value.startswith(first) if isinstance(first, str) else first.is_at(value, 0)):
        return False
    if not (value.endswith(last) if isinstance(last, str) else last.is_at(value, end)):
        return False
    for piece in pattern[1:-1]:
        position = value.find(piece, position, end) if isinstance(piece, str) else piece.find(value, position, end)
        if position < 0:
            return False
        position += len(piece)
    return True


def matches_any(templates: Sequence[Template], meter: Meter) -> Matcher:
    """Returns a matcher that accepts a value if any of the parsed policy strings does. They must have no variables."""
    exact: set[str] = set()
    prefixes: list[str] = []
    patterns: list[Pattern] = []
    steps, per_character = LOOKUP_STEPS, 1
    for template in templates:
        if len(template) == 1 and isinstance(template[0], str):
            exact.add(template[0])
            continue
        pattern = pattern_of(template, meter)
        if len(pattern) == 2 and isinstance(pattern[0], str) and pattern[1] == "":
            prefixes.append(pattern[0])
            steps += PREFIX_STEPS + len(pattern[0]) // 4
        else:
            patterns.append(pattern)
            more, more_per_character = _pattern_steps(pattern)
            steps, per_character = steps + more, per_character + more_per_character
    if not (prefixes or patterns):
        return Matcher(contains, frozenset(exact), steps)
    choices = _Choices(frozenset(exact) or (), tuple(prefixes), tuple(patterns))
    return Matcher(_matches_one, choices, steps + LOOKUP_STEPS, per_character)


class _Choices(Struct, frozen=True, gc=False):
    exact: frozenset[str] | tuple[()]
    prefixes: tuple[str, ...]
    patterns: tuple[Pattern, ...]


def _matches_one(choices: _Choices, value: str) -> bool:
    if value in choices.exact or value.startswith(choices.prefixes):
        return True
    for pattern in choices.patterns:  # noqa: SIM110  # A generator costs more than most matches.
        if _matches(pattern, value):
            return True
    return False


def matches_parts(by_parts: list[Parts], count: int) -> Matcher:
    """Returns a matcher that splits a value at its colons into `count` parts, which must match one of the patterns."""
    steps, per_character = SPLIT_STEPS + PARTS_STEPS * len(by_parts), 2
    for _, patterns in by_parts:
        for _, pattern in patterns:
            more, more_per_character = _pattern_steps(pattern)
            steps, per_character = steps + more, per_character + more_per_character
    return Matcher(_matches_parts, (tuple(by_parts), count), steps, per_character)


def _matches_parts(operand: tuple[tuple[Parts, ...], int], value: str) -> bool:
    by_parts, count = operand
    found = value.split(":", count - 1)
    if len(found) < count:
        return False
    for texts, patterns in by_parts:
        for place, text in texts:
            if found[place] != text:
                break
        else:
            for place, pattern in patterns:
                if not _matches(pattern, found[place]):
                    break
            else:
                return True
    return False
