"""Finds the line and column of an error or warning in a key policy's text.

The parser works on decoded JSON, and names only the statement and element. So the text is scanned again here.
"""

import json
import re
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.action_names import is_mistyped, suggestion
from keycluster.cluster.authorisation.void_restrictions import void_restrictions
from keycluster.cluster.policies import Document
from keycluster.cluster.policies.document import BYTES_MAX, PolicyKind
from keycluster.cluster.policies.key_warnings import key_warnings
from keycluster.cluster.policies.strict_json import DEPTH_MAX
from keycluster.cluster.wire.access import CheckSessionClaimsResponse, PolicyProblem
from keycluster.cluster.wire.errors import KmsError

WARNINGS_MAX: Final = 20
_ACTIONS_CHECKED_MAX: Final = 200
"""Each distinct action costs a compiled pattern. KMS has about 60 actions."""
_SCANNED_MAX: Final = BYTES_MAX[PolicyKind.KEY]
_TOKEN: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[][{},]|[^][{},:"\s]++', re.DOTALL)
_PLACE: Final = re.compile(r"(?:Statement (\d{1,9})|The policy(?=, element))(?:, element '([^']*)')?")
"""Matches the location in the parser's messages."""
_UNSUPPORTED: Final = re.compile(r"[^\t\n\r\x20-\xff]")

_Path = tuple[str | int, ...]


class _Token(NamedTuple):
    """A name, a scalar or an opening bracket. A name has the path of its value."""

    path: _Path
    offset: int
    text: str
    is_name: bool


def unsupported_character(text: str) -> PolicyProblem | None:
    """Returns the problem if the policy has a character that PutKeyPolicy's request doesn't accept."""
    found = _UNSUPPORTED.search(text)
    if found is None:
        return None
    return _at(text, found.start(), f"A policy can have only Latin-1 characters, not U+{ord(found[0]):04X}")


def located(text: str, error: KmsError) -> PolicyProblem:
    """Returns the position of an error that reading the policy, or looking up its principals, has raised."""
    if len(text) > _SCANNED_MAX:
        return _at(text, _SCANNED_MAX, error.explained)
    tokens, names = list(_tokens(text)), set()
    for token in tokens:
        if len(token.path) >= DEPTH_MAX:
            return _at(text, token.offset, error.explained)
    try:
        json.loads(text, parse_int=str)
    except json.JSONDecodeError as invalid:
        return _at(text, invalid.pos, f"The policy is not valid JSON: {invalid.msg.removesuffix(' at')}")
    for token in tokens:
        if token.is_name:
            if token.path in names:
                return _at(text, token.offset, f"The name {token.text[:100]} appears twice in one object")
            names.add(token.path)
    place = max(_PLACE.finditer(error.explained), key=lambda found: found[2] is not None, default=None)
    if place is None:  # A principal that doesn't exist is named without its statement.
        named = (token for token in tokens if token.text.startswith("arn:") and f"{token.text} " in error.explained)
        offset = next((token.offset for token in named if {"Principal", "NotPrincipal"} & set(token.path)), 0)
    else:
        offset = _offset(tokens, int(place[1] or 0), place[2] or "", error.explained)
    return _at(text, offset, error.explained)


def warnings_of(text: str, document: Document, claims: CheckSessionClaimsResponse) -> tuple[PolicyProblem, ...]:
    """Returns a warning for each action and each condition key that no request has, up to `WARNINGS_MAX` of each."""
    warnings = list(islice(key_warnings(document, claims), WARNINGS_MAX))
    tokens = list(_tokens(text)) if warnings else []
    return slips(text, document.kind) + tuple(
        _at(text, _offset(tokens, number, "Condition", key), message[0].upper() + message[1:])
        for number, key, message in warnings
    )


def slips(text: str, kind: PolicyKind) -> tuple[PolicyProblem, ...]:
    """Returns warnings for a valid policy's unknown actions, and for the void restrictions that were stored earlier."""
    void = [one for one in void_restrictions(text, kind) if not one.element.endswith("Action")][:WARNINGS_MAX]
    tokens = list(_tokens(text)) if void else []
    return mistyped_actions(text) + tuple(
        _at(text, _offset(tokens, one.number, one.element, one.problem), one.message) for one in void
    )


def mistyped_actions(text: str) -> tuple[PolicyProblem, ...]:
    """Returns a warning for each action of a valid policy that doesn't exist, up to `WARNINGS_MAX`."""
    offsets: dict[str, int] = {}
    for token in _tokens(text):
        if not token.is_name and {"Action", "NotAction"} & set(token.path[:3]):
            offsets.setdefault(token.text[:100], token.offset)
    mistyped = filter(is_mistyped, islice(offsets, _ACTIONS_CHECKED_MAX))
    return tuple(
        _at(text, offsets[action], f"There is no action {action}{suggestion(action)}, so it matches nothing")
        for action in islice(mistyped, WARNINGS_MAX)
    )


def statement_lines(text: str) -> dict[int, int]:
    """Maps the line on which each statement of a valid policy starts to the statement's number."""
    starts = [one.offset for one in _tokens(text) if one.text == "{" and not one.is_name and 0 < len(one.path) <= 2]
    is_list = text[: starts[0]].rstrip().endswith("[") if starts else False
    return {text.count("\n", 0, start) + 1: number for number, start in enumerate(starts if is_list else starts[:1], 1)}


def _offset(tokens: list[_Token], statement: int, element: str, message: str) -> int:
    """Returns the position of the element's longest string that the message quotes, or else of the element."""
    base: _Path = ("Statement", statement - 1) if statement else ()
    if statement and not any(token.path == base for token in tokens):
        base = ("Statement",)  # A single statement needs no list.
    inside = [token for token in tokens if token.path[: len(base) + 1] == (*base, element)]
    if not inside:
        return next((token.offset for token in tokens if token.path == base), 0)
    quoted = [token for token in inside[1:] if len(token.text) > 2 and token.text in message]
    return max(quoted, key=lambda token: len(token.text), default=inside[0]).offset


def _tokens(text: str) -> Iterator[_Token]:
    """Scans JSON without recursion. It accepts invalid input, and stops if the nesting is too deep."""
    path: list[str | int] = []
    expects_name = False
    for found in _TOKEN.finditer(text):
        word = found[0]
        if word in "]}":
            del path[-1:]
            expects_name = False
        elif word == ",":
            if path and isinstance(path[-1], int):
                path[-1] += 1
            else:
                expects_name = bool(path)
        elif expects_name:
            path[-1], expects_name = _decoded(word), False
            yield _Token(tuple(path), found.start(), _decoded(word), True)
        else:
            yield _Token(tuple(path), found.start(), _decoded(word), False)
            if word in "[{":
                if len(path) >= DEPTH_MAX:
                    return
                expects_name = word == "{"
                path.append("" if expects_name else 0)


def _decoded(word: str) -> str:
    if "\\" not in word:
        return word.strip('"')
    try:
        return str(json.loads(word)).encode(errors="replace").decode()
    except ValueError:
        return word


def _at(text: str, offset: int, message: str) -> PolicyProblem:
    return PolicyProblem(
        message=message, line=text.count("\n", 0, offset) + 1, column=offset - text.rfind("\n", 0, offset)
    )
