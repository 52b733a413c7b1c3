"""A model of an AWS service's API, and its text format. The header of kms_api.txt explains the syntax.

`write_api` is canonical, so a diff of two files shows exactly the differences between the two APIs.
"""

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

TITLES: Final = {
    "kms": "AWS KMS's API, version 2014-11-01",
    "iam": "The supported part of AWS IAM's API, version 2010-05-08",
    "sts": "The supported part of AWS STS's API, version 2011-06-15",
}
"""The title of each service's file, keyed by the service's name in botocore and in the catalogue of operations."""

_HEAD: Final = """\
# {title}. `make api` generates this file from botocore's model.
#
# type NAME = KIND LEAST..MOST matching PATTERN    the bounds are those of an integer's value, otherwise of a length;
#                                                  `any` is no upper bound
# type NAME = one of VALUES                        a string
# structure NAME(MEMBERS)
# operation NAME(MEMBERS of the request)
#     returns MEMBERS of the response; missing if there are none
#     raises ERRORS, each without the `Exception` that its name ends with, or `nothing`
#
# Members are in the model's order, and `?` marks those that may be absent. `KeyId` is short for `KeyId: KeyIdType`.
# [NAME] is a list, `map` one of strings to strings. An indented line continues the one before.

"""
_WIDTH: Final = 120
_NO_ERRORS: Final = "nothing"
_UNBOUNDED: Final = "any"
_UNBROKEN: Final = ":\N{NO-BREAK SPACE}"


class Malformed(ValueError):
    """The API description has a syntax error or is inconsistent. The message quotes the statement or name."""


@dataclass(frozen=True, slots=True)
class Type:
    """A named type with constraints. Unconstrained types have no name, and are written as `string`, `[string]`, etc."""

    kind: str
    """A primitive, or `[NAME]` for a list."""
    bounds: tuple[int, int | None] | None = None
    """The minimum and maximum of an integer's value or of a length. A maximum of None means unbounded."""
    pattern: str | None = None
    values: tuple[str, ...] = ()
    """The allowed values, if the type is an enumeration."""


@dataclass(frozen=True, slots=True)
class Member:
    name: str
    type: str
    """A primitive, the name of a type or structure, or one of these in brackets for a list."""
    required: bool


@dataclass(frozen=True, slots=True)
class Operation:
    request: tuple[Member, ...]
    response: tuple[Member, ...]
    """Empty if the response has no fields."""
    errors: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Api:
    types: dict[str, Type] = field(default_factory=dict)
    structures: dict[str, tuple[Member, ...]] = field(default_factory=dict)
    operations: dict[str, Operation] = field(default_factory=dict)


def api_file(service: str) -> Path:
    return Path(__file__).with_name(f"{service}_api.txt")


def list_element(type_name: str) -> str | None:
    """Returns a list's element type, such as `Tag` for `[Tag]`, or None if the type isn't a list."""
    return type_name[1:-1] if type_name.startswith("[") else None


# Writing.


def write_api(api: Api, title: str = TITLES["kms"]) -> str:
    types = (_wrapped(f"type {name} = {_written_type(type_)}") for name, type_ in api.types.items())
    structures = (_wrapped(f"structure {name}({_written(members)})") for name, members in api.structures.items())
    operations = (line for name, operation in api.operations.items() for line in _operation_lines(name, operation))
    return _HEAD.format(title=title) + "\n".join([*types, "", *structures, "", *operations, ""])


def _operation_lines(name: str, operation: Operation) -> Iterator[str]:
    yield _wrapped(f"operation {name}({_written(operation.request)})")
    if operation.response:
        yield _wrapped(f"    returns {_written(operation.response)}")
    yield _wrapped(f"    raises {', '.join(operation.errors) or _NO_ERRORS}")


def _wrapped(text: str) -> str:
    """Wraps a statement, keeping each field on the same line as its type."""
    text = text.replace(": ", _UNBROKEN)
    lines = textwrap.fill(text, _WIDTH, subsequent_indent=" " * 8, break_long_words=False, break_on_hyphens=False)
    return lines.replace(_UNBROKEN, ": ")


def _written_type(type_: Type) -> str:
    if type_.values:
        return f"one of {', '.join(type_.values)}"
    least, most = type_.bounds or (0, None)
    bounds = "" if type_.bounds is None else f" {least}..{_UNBOUNDED if most is None else most}"
    pattern = "" if type_.pattern is None else f" matching {type_.pattern}"
    return f"{type_.kind}{bounds}{pattern}"


def _written(members: tuple[Member, ...]) -> str:
    return ", ".join(
        member.name
        + ("" if member.required else "?")
        + ("" if member.type == f"{member.name}Type" else f": {member.type}")
        for member in members
    )


# Reading.

_PRIMITIVES: Final = ("string", "blob", "integer", "boolean", "timestamp", "map")
_NAME: Final = "[A-Za-z][A-Za-z0-9]*"
_REFERENCE: Final = rf"{_NAME}|\[{_NAME}\]"
_ENUMERATION: Final = re.compile(rf"type ({_NAME}) = one of (.+)")
_TYPE: Final = re.compile(rf"type ({_NAME}) = ({_REFERENCE})(?: (\d+)\.\.(\d+|any))?(?: matching (\S+))?")
_STRUCTURE: Final = re.compile(rf"structure ({_NAME})\((.*)\)")
_OPERATION: Final = re.compile(rf"operation ({_NAME})\((.*)\)(?: returns (.+))? raises (.+)")
_MEMBER: Final = re.compile(rf"({_NAME})(\??)(?:: ({_REFERENCE}))?")


def read_api(text: str) -> Api:
    """Parses an API description. Raises `Malformed` if it is invalid."""
    api = Api()
    for statement in _statements(text):
        if found := _ENUMERATION.fullmatch(statement):
            _add(api.types, found[1], Type("string", values=_listed(r"\w+", found[2])))
        elif found := _TYPE.fullmatch(statement):
            _, kind, least, most, pattern = found.groups()
            bounds = None if least is None else (int(least), None if most == _UNBOUNDED else int(most))
            _add(api.types, found[1], Type(kind, bounds, pattern))
        elif found := _STRUCTURE.fullmatch(statement):
            _add(api.structures, found[1], _members(found[2]))
        elif found := _OPERATION.fullmatch(statement):
            errors = () if found[4] == _NO_ERRORS else _listed(_NAME, found[4])
            _add(api.operations, found[1], Operation(_members(found[2]), _members(found[3] or ""), errors))
        else:
            raise Malformed(f"this is no statement: {statement}")
    _check_references(api)
    return api


def _statements(text: str) -> Iterator[str]:
    """Yields each statement as one line, joined with its indented continuation lines."""
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    for statement in re.split(r"\n(?! )", "\n".join(lines)):
        yield re.sub(r"\n +", " ", statement)


def _add[T](named: dict[str, T], name: str, value: T) -> None:
    if name in named:
        raise Malformed(f"{name} is there twice")
    named[name] = value


def _listed(pattern: str, text: str) -> tuple[str, ...]:
    words = tuple(text.split(", "))
    for word in words:
        if not re.fullmatch(pattern, word):
            raise Malformed(f"{word!r} can't stand in a list of names: {text}")
    return words


def _members(text: str) -> tuple[Member, ...]:
    members: dict[str, Member] = {}
    for written in text.split(", ") if text else ():
        found = _MEMBER.fullmatch(written)
        if found is None:
            raise Malformed(f"{written!r} is no member: {text}")
        name, optional, type_name = found.groups()
        _add(members, name, Member(name, type_name or f"{name}Type", required=not optional))
    return tuple(members.values())


def _check_references(api: Api) -> None:
    known = {*_PRIMITIVES, *api.types, *api.structures}
    used = [type_.kind for type_ in api.types.values()]
    used += [member.type for members in api.structures.values() for member in members]
    used += [member.type for one in api.operations.values() for member in (*one.request, *one.response)]
    unknown = sorted({list_element(name) or name for name in used} - known)
    if unknown:
        raise Malformed(f"no such type: {', '.join(unknown)}")
