"""Checks a request against AWS's constraints and reports violations in AWS's words.

The types in operations.py carry the constraints, which are compiled once per type. Nearly all requests are valid, so a
quick test comes first, and messages are built only if it fails. All violations are reported together, as AWS does:

    2 validation errors detected: Value null at 'aliasName' failed to satisfy constraint: Member must not be null; …

The patterns are AWS's own. Each is a single repeated class of characters, so matching takes linear time for any input.
A test tries all of them.
"""

import re
import types
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import islice
from typing import Annotated, Any, Final, Union, get_args, get_origin, get_type_hints

import msgspec

from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.errors import ValidationException
from keycluster.cluster.wire.shape import GRANT_TOKENS, SECRET_TEXTS

VALUE_CHARACTERS_MAX: Final = 2_100
"""The maximum length of an invalid value in a message. A key id that is slightly too long is still quoted whole."""
VIOLATIONS_TOLD_MAX: Final = 10
VIOLATIONS_COUNTED_MAX: Final = 200

Constraint = Length | Range | Pattern | OneOf


@dataclass(frozen=True, slots=True)
class Rule:
    """The constraints on one field, or on each item of a list."""

    constraints: tuple[Constraint, ...]
    each: Rule | None = None
    """The rule for each item, if this is a list."""
    structure: tuple[FieldSpec, ...] | None = None
    """The fields, if this is a nested structure."""

    @property
    def is_empty(self) -> bool:
        return not self.constraints and self.structure is None and (self.each is None or self.each.is_empty)


@dataclass(frozen=True, slots=True)
class FieldSpec:
    """A field of a structure. `attribute` is its name in Python, and `told` its name in AWS's messages."""

    attribute: str
    told: str
    required: bool
    rule: Rule


class Validator:
    """The constraints of one request type."""

    def __init__(self, kind: type[msgspec.Struct]) -> None:
        self._members = members_of(kind)
        self._is_valid = _compile_structure(self._members)

    def check(self, request: Any) -> None:
        """Raises `ValidationException` if a constraint is violated.

        `request` is an instance of the type, or of one with the same attributes, which are None where missing.
        """
        if not self._is_valid(request):
            violations = islice(_violations(self._members, request, prefix=""), VIOLATIONS_COUNTED_MAX)
            raise ValidationException(_tell(list(violations)))


def members_of(kind: type[msgspec.Struct]) -> tuple[FieldSpec, ...]:
    """Returns the fields of a structure with their rules, in the order of AWS's model."""
    hints = get_type_hints(kind, include_extras=True)
    return tuple(
        FieldSpec(
            field.name, field.encode_name[0].lower() + field.encode_name[1:], field.required, _rule(hints[field.name])
        )
        for field in msgspec.structs.fields(kind)
    )


def _rule(hint: Any) -> Rule:
    constraints: list[Constraint] = []
    if get_origin(hint) in (Union, types.UnionType):
        (hint,) = (option for option in get_args(hint) if option is not types.NoneType)
    if get_origin(hint) is Annotated:
        constraints = [extra for extra in hint.__metadata__ if isinstance(extra, Constraint)]
        hint = hint.__origin__
    if get_origin(hint) is tuple:
        return Rule(tuple(constraints), each=_rule(get_args(hint)[0]))
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return Rule(tuple(constraints), structure=members_of(hint))
    return Rule(tuple(constraints))


# The quick test: is the request valid?

Test = Callable[[Any], Any]
"""A predicate whose result is truthy for a valid value."""


def _compile_structure(members: tuple[FieldSpec, ...]) -> Test:
    tests = [(member.attribute, _compile(member.rule)) for member in members if not member.rule.is_empty]
    required = [member.attribute for member in members if member.required]

    def is_valid(structure: Any) -> bool:
        for attribute in required:
            if getattr(structure, attribute) is None:
                return False
        for attribute, test in tests:
            value = getattr(structure, attribute)
            if value is not None and not test(value):
                return False
        return True

    return is_valid


def _compile(rule: Rule) -> Test:
    tests = [_COMPILERS[type(constraint)](constraint) for constraint in rule.constraints]
    if rule.structure is not None:
        tests.append(_compile_structure(rule.structure))
    if rule.each is not None and not rule.each.is_empty:
        each = _compile(rule.each)
        tests.append(lambda values: all(map(each, values)))
    if len(tests) == 1:
        return tests[0]
    return lambda value: all(test(value) for test in tests)


def _length_test(constraint: Length) -> Test:
    least, most = constraint.least, constraint.most
    return lambda value: least <= len(value) <= most


def _range_test(constraint: Range) -> Test:
    least, most = constraint.least, constraint.most
    return lambda value: least <= value <= most


_UNICODE_CLASSES: Final = {
    r"\p{L}": r"\w",
    r"\p{N}": "",
    r"\p{Z}": r" \u00A0\u1680\u2000-\u200A\u2028\u2029\u202F\u205F\u3000",
}
"""Python's equivalents of Java's classes of letters, numbers and separators. AWS uses them only in tags, always
together and with the underscore, and Python's Unicode word class covers letters, numbers and the underscore."""


@cache
def _pattern_test(constraint: Pattern) -> Test:
    # AWS's patterns are Java's, where \w is ASCII only. The whole value must match.
    expression = constraint.expression
    if r"\p{" not in expression:
        return re.compile(expression, re.ASCII).fullmatch
    for java, ours in _UNICODE_CLASSES.items():
        expression = expression.replace(java, ours)
    return re.compile(expression).fullmatch


def _one_of_test(constraint: OneOf) -> Test:
    return frozenset(constraint.values).__contains__


_COMPILERS: dict[type[Constraint], Callable[[Any], Test]] = {
    Length: _length_test,
    Range: _range_test,
    Pattern: _pattern_test,
    OneOf: _one_of_test,
}


# The messages: which constraints are violated?


def _tell(violations: list[str]) -> str:
    count = len(violations)
    told = "; ".join(violations[:VIOLATIONS_TOLD_MAX])
    return f"{count} validation error{'' if count == 1 else 's'} detected: {told}"


def _violations(
    members: tuple[FieldSpec, ...], structure: Any, *, prefix: str, are_secret: bool = False
) -> Iterator[str]:
    for member in members:
        value = getattr(structure, member.attribute)
        where = prefix + member.told
        if value is not None:
            is_secret = are_secret or member.attribute in SECRET_TEXTS or member.attribute in GRANT_TOKENS
            if is_secret and member.rule.structure is not None:
                yield from _violations(member.rule.structure, value, prefix=f"{where}.", are_secret=True)
            else:
                yield from _value_violations(member.rule, _hidden(value) if is_secret else value, where)
        elif member.required:
            yield f"Value null at '{where}' failed to satisfy constraint: Member must not be null"


def _value_violations(rule: Rule, value: Any, where: str) -> Iterator[str]:
    for constraint in rule.constraints:
        broken = _broken(constraint, value)
        if broken is not None:
            yield f"Value{_shown(value)} at '{where}' failed to satisfy constraint: {broken}"
    if rule.structure is not None:
        yield from _violations(rule.structure, value, prefix=f"{where}.")
    if rule.each is None:
        return
    if rule.each.structure is not None:
        is_valid = _compile(rule.each)
        for number, member in enumerate(value, 1):
            if not is_valid(member):
                yield from _violations(rule.each.structure, member, prefix=f"{where}.{number}.member.")
    elif rule.each.constraints and not all(map(_compile(rule.each), value)):
        wanted = ", ".join(text for constraint in rule.each.constraints for text in _wanted(constraint))
        broken = f"Member must satisfy constraint: [{wanted}]"
        yield f"Value{_shown(value)} at '{where}' failed to satisfy constraint: {broken}"


def _broken(constraint: Constraint, value: Any) -> str | None:
    if _COMPILERS[type(constraint)](constraint)(value):
        return None
    wanted = _wanted(constraint)
    if isinstance(constraint, Length):
        return wanted[0] if len(value) > constraint.most else wanted[1]
    if isinstance(constraint, Range):
        return wanted[0] if value > constraint.most else wanted[1]
    return wanted[0]


def _wanted(constraint: Constraint) -> tuple[str, ...]:
    """Describes a constraint in AWS's words. If it has two bounds, the upper one comes first."""
    match constraint:
        case Length(least, most):
            return (
                f"Member must have length less than or equal to {most}",
                f"Member must have length greater than or equal to {least}",
            )
        case Range(least, most):
            return (
                f"Member must have value less than or equal to {most}",
                f"Member must have value greater than or equal to {least}",
            )
        case Pattern(expression):
            return (f"Member must satisfy regular expression pattern: {expression}",)
        case OneOf():
            return (f"Member must satisfy enum value set: [{', '.join(constraint.values)}]",)


class _Secret(str):
    """A string that error messages never quote."""

    __slots__ = ()


class _Secrets(tuple[str, ...]):
    """A list that error messages never quote."""

    __slots__ = ()


def _hidden(value: Any) -> Any:
    return _Secrets(value) if isinstance(value, tuple) else _Secret(value) if isinstance(value, str) else value


def _shown(value: Any) -> str:
    """Quotes a value for a message. Returns "" for secrets, and for bytes, which may be a caller's plaintext."""
    if isinstance(value, bytes | _Secret | _Secrets):
        return ""
    text = "[" + ", ".join(map(str, value)) + "]" if isinstance(value, tuple) else str(value)
    return f" '{text if len(text) <= VALUE_CHARACTERS_MAX else text[:VALUE_CHARACTERS_MAX] + '…'}'"
