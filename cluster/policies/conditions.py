"""The `Condition` element, which restricts the requests that a statement applies to.

All operators and all keys in a block must match, and for each key, any one of its values. A negated operator matches if
none of the values does. A key that is absent from the request equals nothing, and satisfies `…IfExists`.

`ForAllValues` and `ForAnyValue` are for multi-valued keys. Like `Null`, they treat a key whose values are all empty
strings as absent. If a single-valued key has two values (encryption context names that differ only in case), the
condition looks for one that matches.

Source: IAM User Guide, "Condition operators", "Creating a condition with multiple keys or values".
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, Protocol

from msgspec import Struct

from keycluster.cluster import features
from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import (
    ORDINARY_CHARACTERS,
    ORDINARY_LIST_CHARACTERS,
    ORDINARY_LIST_VALUES,
    Meter,
)
from keycluster.cluster.policies.condition_keys import MFA_AGE, MFA_PRESENT, ConditionKey, Source, ValueType, fold
from keycluster.cluster.policies.operators import FOLD_STEPS, OPERATORS, Operator, parse_date
from keycluster.cluster.policies.patterns import (
    TOKEN_STEPS,
    FindKey,
    Glob,
    Matcher,
    Template,
    Token,
    ValueOf,
    Variable,
    has_variables,
    legacy_steps,
    parse,
)
from keycluster.cluster.policies.statement_keys import StatementKeys

Block = Mapping[str, Mapping[str, Sequence[str]]]
"""A Condition element: the values, by operator and condition key."""

TEST_STEPS: Final = 1_500
VALUE_STEPS: Final = 100
"""The cost of each of a request's values, in addition to its comparison."""
COMPILE_STEPS: Final = 3_000
READ_CONDITION_STEPS: Final = 7_000
READ_OPERATOR_STEPS: Final = 2_000

ALL: Final = "ForAllValues:"
ANY: Final = "ForAnyValue:"
IF_EXISTS: Final = "IfExists"

SEARCHES_MAX: Final = 100
"""The most scans of multi-valued keys that a policy may cause: one per pattern, and one per condition without patterns.
The limit matters because an encryption context can have 1,600 names."""

_TAG_KEYS: Final = frozenset({"aws:TagKeys", "sts:TransitiveTagKeys"})
"""The keys whose values are tag keys. Policies read the tag `TEAM` as `team`, so a test that forbids one spelling must
forbid all."""

_LOOSE: Final = {"kms:EncryptionContext": "encryption context", "aws:RequestTag": "tag"}
"""The keys for which AWS KMS rejects `ForAllValues`, and the words that its error message uses for them."""


def _valid_to_seconds(question: AccessRequest) -> str:
    return "".join(str(parse_date(date)) for date in question.context("kms:ValidTo", ""))


_VALID_TO: Final = ConditionKey("kms:ValidTo", ValueType.SECONDS, source=Source.QUESTION, answer=_valid_to_seconds)
"""`kms:ValidTo` for numeric operators, which AWS's own example uses."""


class IneffectiveCondition(ValueError):
    """A syntactically valid condition that would never have its intended effect. The message is shown to the caller."""


class Test(Protocol):
    """One condition of a statement, or its Resource element."""

    def holds(self, question: AccessRequest, meter: Meter) -> bool:
        """Whether the request passes the test. Raises OverBudget."""
        ...


class Operands(Struct, frozen=True, gc=False):
    """The strings that a policy lists for one key, or as a statement's resources."""

    operator: Operator
    fixed: Matcher
    """Matches the strings without variables."""
    variable: tuple[Template, ...]

    @classmethod
    def compile(
        cls, operator: Operator, templates: Sequence[Template], meter: Meter, *, with_variables: bool
    ) -> Operands:
        """Raises ValueError for a string that isn't of the operator's type."""
        if not with_variables:
            return cls(operator, operator.compare(templates, meter), ())
        fixed = [template for template in templates if not has_variables(template)]
        return cls(operator, operator.compare(fixed, meter), tuple(filter(has_variables, templates)))

    def matcher(self, question: AccessRequest, meter: Meter) -> Matcher:
        if not self.variable:
            return self.fixed
        return self._substituted(lambda variable: variable.value(question), meter)

    def ordinary_steps(self, values: int, characters: int, reading: Meter) -> int:
        """Returns the cost, in steps, of testing `values` request values with a total length of `characters`.

        Policy variables are assumed to have the length that `budget.py` sets.
        """
        before = reading.used
        matcher = self._substituted(_ordinary_value, reading) if self.variable else self.fixed
        return TEST_STEPS + reading.used - before + matcher.cost(values, characters)

    def _substituted(self, value_of: ValueOf, meter: Meter) -> Matcher:
        meter.spend(COMPILE_STEPS)
        resolved = [self.operator.resolve(template, value_of, meter) for template in self.variable]
        return self.fixed.either(self.operator.compare([one for one in resolved if one is not None], meter))


def _ignoring_case(operator: Operator) -> Operator:
    """Returns a string operator that folds the case of both sides, including the values of variables."""

    def compare(templates: Sequence[Template], meter: Meter) -> Matcher:
        folded = [tuple(_folded(token, meter) for token in template) for template in templates]
        return operator.compare(folded, meter).of_folded()

    return replace(operator, compare=compare)


def _folded(token: Token, meter: Meter) -> Token:
    if isinstance(token, Variable):
        return token
    text = token.text if isinstance(token, Glob) else token
    meter.spend(TOKEN_STEPS + _folding_steps([text]))
    return Glob(fold(text)) if isinstance(token, Glob) else fold(text)


def _folding_steps(texts: Sequence[str]) -> int:
    return FOLD_STEPS * sum(len(text) for text in texts if not text.isascii())


def _ordinary_value(variable: Variable) -> str:
    return "x" * max(ORDINARY_CHARACTERS, len(variable.default or ""))


class _Comparison(Struct, frozen=True, gc=False):
    key: ConditionKey
    part: str
    operands: Operands
    quantifier: str
    if_exists: bool
    steps_per_value: int
    ignores_case: bool

    def holds(self, question: AccessRequest, meter: Meter) -> bool:
        values, operands = self.key.values(question, self.part), self.operands
        negated = operands.operator.is_negated
        meter.spend(TEST_STEPS + self.steps_per_value * len(values))
        if not (any(values) if self.quantifier else values):
            return self.if_exists or (self.quantifier == ALL if self.quantifier else negated)
        if self.ignores_case:
            meter.spend(_folding_steps(values))
        matcher = operands.matcher(question, meter)
        if len(values) == 1:
            return matcher.matches(values[0], meter) != negated
        outcomes = matcher.each(values, meter)
        if self.quantifier == ALL:
            return negated not in outcomes
        if self.quantifier == ANY:
            return (not negated) in outcomes
        return any(outcomes) != negated


class _Absence(Struct, frozen=True, gc=False):
    """The operator `Null`."""

    key: ConditionKey
    part: str
    wanted: frozenset[str]

    def holds(self, question: AccessRequest, meter: Meter) -> bool:
        values = self.key.values(question, self.part)
        meter.spend(TEST_STEPS + VALUE_STEPS * len(values))
        return ("false" if any(values) else "true") in self.wanted


class Resources(Struct, frozen=True, gc=False):
    """A statement's `Resource` or `NotResource`."""

    operands: Operands
    are_excluded: bool

    def holds(self, question: AccessRequest, meter: Meter) -> bool:
        matcher = self.operands.matcher(question, meter)
        meter.spend(TEST_STEPS)
        return matcher.matches(question.resource, meter) != self.are_excluded


class WrittenCondition(Struct, frozen=True, gc=False):
    """A condition as its policy spells it, with its key from the catalogue."""

    operator: str
    name: str
    values: Sequence[str]
    key: ConditionKey
    part: str


def as_written(block: Block, tests: Sequence[Test]) -> tuple[WrittenCondition, ...]:
    """Pairs a block's conditions with the keys of the tests that `ConditionReader.read` returned for it."""
    written = ((operator, name, values) for operator, tested in block.items() for name, values in tested.items())
    keys = ((test.key, test.part) for test in tests if isinstance(test, (_Comparison, _Absence)))
    return tuple(WrittenCondition(*one, *key) for one, key in zip(written, keys, strict=True))


def keys_tested(test: Test) -> list[tuple[ConditionKey, Operator | None]]:
    """Returns the condition keys that a test reads, each with the operator if it is compared with fixed values."""
    if isinstance(test, _Absence):
        return [(test.key, None)]
    if not isinstance(test, (_Comparison, Resources)):
        raise TypeError(test)
    variable = test.operands.variable
    if not variable:
        return [(test.key, test.operands.operator)] if isinstance(test, _Comparison) else []
    keys: list[tuple[ConditionKey, Operator | None]] = [
        (token.key, None) for template in variable for token in template if isinstance(token, Variable)
    ]
    if isinstance(test, _Comparison):
        keys.append((test.key, None))
    return keys


def _parse_operator(written: str) -> tuple[str, Operator | None, bool]:
    """Splits an operator's name into its quantifier, the operator itself (None if unknown), and `IfExists`."""
    quantifier = ALL if written.startswith(ALL) else ANY if written.startswith(ANY) else ""
    name = written.removeprefix(quantifier)
    return quantifier, OPERATORS.get(name.removesuffix(IF_EXISTS)), name.endswith(IF_EXISTS)


class ConditionReader:
    """Reads the conditions of one policy."""

    def __init__(self, *, on_key: bool, has_variables: bool, reading: Meter) -> None:
        """`on_key` is true for a key policy."""
        self._on_key = on_key
        self.has_variables = has_variables
        self._reading = reading
        self._searches = 0

    def variables(self, keys: StatementKeys, *, is_negated: bool) -> FindKey | None:
        """Returns the lookup of policy variables, or None if the policy's language version has none.

        A string whose variable has neither a value nor a default matches nothing. `is_negated` says that the statement
        then matches more.
        """
        if not self.has_variables:
            return None
        return lambda name, has_default: keys.find(name, fails_if_absent=not (is_negated or has_default))

    def read(self, block: Block, keys: StatementKeys) -> tuple[list[Test], int]:
        """Returns the tests of a Condition block, and their estimated cost in steps (`budget.py`).

        Raises ValueError for a syntax error, or UnknownKey, IneffectiveCondition or OverBudget.
        """
        tests, steps = [], 0
        for operator, tested in block.items():
            for key, values in tested.items():
                test, more = self._test(operator, key, values, keys)
                tests.append(test)
                steps += more
        return tests, steps

    def check_syntax(self, block: Block, version: int) -> None:
        """Raises ValueError unless all operators exist. This is for a statement that is never evaluated."""
        for written, tested in block.items():
            self._reading.spend(READ_OPERATOR_STEPS)
            if written != "Null" and _parse_operator(written)[1] is None:
                raise ValueError(f"{written} is not an operator")
            if not all(tested.values()) and version < features.VALUE_SYNTAX.since:
                raise ValueError("a condition needs a value")

    def _test(self, written: str, key_name: str, values: Sequence[str], keys: StatementKeys) -> tuple[Test, int]:
        quantifier, operator, if_exists = _parse_operator(written)
        is_plain = operator is not None and not (operator.is_negated or if_exists or quantifier == ALL)
        # Terraform modules write an unused permission so. Anywhere else, an empty list could void a restriction.
        if not values and not (keys.is_allow and is_plain and keys.version >= features.VALUE_SYNTAX.since):
            raise ValueError("a condition needs a value")
        self._reading.spend(READ_CONDITION_STEPS)
        key, part = keys.find(key_name, fails_if_absent=is_plain)
        if keys.is_allow and is_plain and key.source is not Source.NOBODY:
            if key.name == MFA_AGE:
                keys.unknown.append(key_name)
            elif key.name == MFA_PRESENT and all(fold(value) == "true" for value in values):
                keys.unknown.append(f"{key_name} = true")
        if self._on_key and key.name == "kms:ResourceAliases":
            raise IneffectiveCondition(f"{key.name} counts in identity policies only")

        count = ORDINARY_LIST_VALUES if key.is_multi_valued else 1
        if written == "Null":
            wanted = frozenset(map(fold, set(values)))
            if not wanted <= {"true", "false"}:
                raise ValueError("Null is true or false")
            return _Absence(key, part, wanted), TEST_STEPS + VALUE_STEPS * count
        if operator is None:
            raise ValueError(f"{written} is not an operator")
        if (
            key.name == _VALID_TO.name
            and ValueType.DATE not in operator.types
            and keys.version >= features.EXTENDED_POLICIES.since
        ):
            key = _VALID_TO
        self._check(key, operator, quantifier, values=len(values))

        # Conditions look up a tag regardless of its key's case. So a test that forbids a tag key must ignore case too,
        # or a caller could set the tag with another spelling.
        forbids = keys.is_allow == operator.is_negated
        ignore_case = forbids and key.name in _TAG_KEYS and "String" in written and not self._reading.is_legacy
        operator = _ignoring_case(operator) if ignore_case else operator
        operands = self._operands(operator, list(dict.fromkeys(values)), keys)

        per_value = VALUE_STEPS + (operator.parse_steps if key.type is ValueType.STRING else 0)
        characters = count * ORDINARY_LIST_CHARACTERS if key.is_multi_valued else ORDINARY_CHARACTERS
        steps = count * per_value + operands.ordinary_steps(count, characters, self._reading)
        return _Comparison(key, part, operands, quantifier, if_exists, per_value, ignore_case), steps

    def _operands(self, operator: Operator, values: Sequence[str], keys: StatementKeys) -> Operands:
        text = "".join(values)
        steps = len(values) * operator.read_steps + text.count(":") * operator.read_colon_steps
        self._reading.spend(steps + legacy_steps([text], self._reading))
        with_variables = operator.has_variables and "${" in text
        find_variable = self.variables(keys, is_negated=operator.is_negated) if with_variables else None
        templates = [
            parse(value, self._reading, wildcards=operator.has_wildcards, find_variable=find_variable)
            for value in values
        ]
        if operator.check is not None:
            for template in templates:
                operator.check(template)
        return Operands.compile(operator, templates, self._reading, with_variables=find_variable is not None)

    def _check(self, key: ConditionKey, operator: Operator, quantifier: str, *, values: int) -> None:
        """Raises IneffectiveCondition if the operator would never match this key, match too much, or be too slow."""
        if key.type not in operator.types:
            raise IneffectiveCondition(f"{key.name} has the type {key.type.value}, and its operator is for another one")
        if key.is_multi_valued:
            if not quantifier:
                raise IneffectiveCondition(
                    f"{key.name} can have several values, so its operator needs {ANY} or {ALL} before it"
                )
            self._searches += values if operator.is_search else 1
            if self._searches > SEARCHES_MAX:
                raise IneffectiveCondition(f"A policy has at most {SEARCHES_MAX} patterns for keys with several values")
        elif quantifier == ALL and self._on_key and key.name in _LOOSE:
            wanted = _LOOSE[key.name]
            raise IneffectiveCondition(
                "OverlyPermissiveCondition: Using the ForAllValues set operator with a single-valued condition key "
                f"matches requests without the specified {wanted} or with an unspecified {wanted}. To fix, remove "
                "ForAllValues."
            )
