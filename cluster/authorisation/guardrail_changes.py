"""Compares a new guardrail with the present one, for a dry run and for the officers who approve it.

Officers sign these lines, so their wording changes only with a region version.
"""

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from keycluster.cluster.authorisation.guardrail import as_identity_policy
from keycluster.cluster.policies.elements import condition_values
from keycluster.cluster.policies.language_versions import current_statements

_Content = frozenset[tuple[tuple[str, ...], str]]
"""A statement's values as JSON, each with its element's path. The Sid, the layout and orders have no effect on it."""


class _Statement(NamedTuple):
    number: int
    written: dict[str, Any]
    content: _Content

    @property
    def sid(self) -> str:
        return str(self.written.get("Sid", ""))

    @property
    def title(self) -> str:
        return f"statement {self.number}" + (f" {_json(self.sid)}" if self.sid else "")

    @property
    def text(self) -> str:
        return _json({name: value for name, value in self.written.items() if name not in ("Sid", "Effect")})


def new_statements(present: str | None, proposed: str) -> frozenset[int]:
    """Returns the numbers of the proposed statements that the present guardrail lacks. Only those can end access."""
    known = {one.content for one in _statements(present)}
    return frozenset(one.number for one in _statements(proposed) if one.content not in known)


def guardrail_changes(present: str | None, proposed: str | None) -> Iterator[str]:
    """Yields a line for each statement of two valid guardrails, and an indented one for each changed element."""
    old, new = _statements(present), _statements(proposed)
    before, after = {one.content for one in old}, {one.content for one in new}
    dropped = {one.sid or one.number: one for one in old if one.content not in after}
    for statement in new:
        if statement.content in before:
            yield f"keep {statement.title}"
        elif (earlier := dropped.pop(statement.sid or statement.number, None)) is None:
            yield f"add {statement.title}, which denies {statement.text}"
        else:
            yield f"change {statement.title}, so that it denies {statement.text}"
            yield from _changed_elements(earlier.content, statement.content)
    yield from (f"remove the present {one.title}, which denies {one.text}" for one in dropped.values())


def _changed_elements(old: _Content, new: _Content) -> Iterator[str]:
    by_path: dict[tuple[str, ...], dict[str, list[str]]] = {}
    for verb, values in (("remove", old - new), ("add", new - old)):
        for path, value in sorted(values):
            by_path.setdefault(path, {}).setdefault(verb, []).append(value)
    for path, changes in sorted(by_path.items()):
        listed = "; ".join(f"{verb} {', '.join(values)}" for verb, values in changes.items())
        yield f"  in {_json(' '.join(path))}: {listed}"


def _statements(text: str | None) -> list[_Statement]:
    written = [] if text is None else current_statements(as_identity_policy(text))
    return [_Statement(number, one, frozenset(_values(one, ()))) for number, one in enumerate(written, 1)]


def _values(element: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
    if isinstance(element, dict):
        for name, member in element.items():
            yield from _values(member, (*path, name))
    elif path != ("Sid",):
        yield from ((path, value) for value in [*map(_json, condition_values(element))] or ["[]"])


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
