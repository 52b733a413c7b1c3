"""Follows users and groups through renames, so that each step of a replay reaches the one that its write was about.

Records name users and groups, and the backup may know them by older names. The records of a creation and of a rename
also have the unique id. Steps refer to it wherever a name could mislead.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.principal_names import with_renamed_principals
from keycluster.cluster.schema.replay_commands import BY_ID, NOUNS, USER_BY_ID, Revocation
from keycluster.node.audit_tools.replay.effects import Step
from keycluster.node.audit_tools.replay.writes import WriteRecord

WITH_PRINCIPALS: Final = (Revocation.NARROW_KEY_POLICY, Revocation.NARROW_TRUST_POLICY)
_USER_ARN: Final = re.compile(r"arn:[^:]+:iam::([0-9]{12}):user(?:/.*)?/([^/]+)")
_NO_ID: Final = "deleted"
_FOLLOWED: Final = ("user", "group")
_MEMBERSHIPS: Final = (Revocation.LEAVE_GROUP, Revocation.COPY_GROUP_DENIALS)

_Name = tuple[str, str, str]
"""An account, "user" or "group", and a name in lower case."""


class Entry(NamedTuple):
    record: WriteRecord
    steps: tuple[Step, ...]
    is_trusted: bool
    """Whether the write is known to have happened. A forged rename must not redirect a revocation."""
    is_ignored: bool
    is_after_restore: bool = False
    """Whether the restored region made the write. Until a replay, its users have the names in the backup."""


@dataclass(slots=True)
class _Entity:
    """One user or group, under whichever name."""

    unique_id: str = ""
    is_deleted: bool = False
    """Whether the replay will delete it."""
    is_lost: bool = False
    """Whether the old region created it after the backup."""


def follow_renames(entries: Sequence[Entry]) -> list[tuple[Step, ...]]:
    """Returns each entry's steps with unique ids in place of ambiguous names. `entries` must be in time order."""
    history = _History()
    found = [history.add(entry) for entry in entries]
    return [tuple(filter(None, (history.resolved(step, entities) for step, entities in steps))) for steps in found]


class _History:
    def __init__(self) -> None:
        self._current: dict[_Name, _Entity] = {}
        self._renamed: set[_Name] = set()
        """The names that a rename has given up or taken."""
        self._former: dict[_Name, _Entity] = {}
        """The first to give up each name. It has that name in the restored region, whose writes are listed too."""
        self._taken: set[_Name] = set()
        """The names that the replay will give to a renamed user."""

    def add(self, entry: Entry) -> list[tuple[Step, dict[_Name, _Entity]]]:
        """Returns each step of the next write, with the entities that its names stand for at that time."""
        record = entry.record
        verb, name = _verb_and_name(record) if entry.is_trusted else ("", ("", "", ""))
        noun = name[1]
        if verb == "Create":
            unique_id = _text(record.response.get(noun), f"{noun}Id")
            self._current[name] = _Entity(unique_id, is_lost=not entry.is_after_restore)
        found = [
            (step, {one: self._holder(one, entry, step) for one in (*_names(step), *_principals(step))})
            for step in entry.steps
        ]
        if verb == "Delete":
            entity = self._current.pop(name, _Entity())
            entity.is_deleted = noun == "user" and not entry.is_ignored
            if entry.is_ignored:
                self._former.setdefault(name, entity)
        if verb == "Update":
            self._rename(name, entry)
        return found

    def _rename(self, name: _Name, entry: Entry) -> None:
        (account, noun, old), record = name, entry.record
        new = (account, noun, _text(record.parameters, f"new{noun.title()}Name").lower() or old)
        unique_id = _text(record.response, f"{noun}Id")
        candidates = self._current.pop(name, None), self._former.get(name) if entry.is_after_restore else None
        entity = next((one for one in candidates if one and one.unique_id in ("", unique_id)), _Entity())
        if new in self._current:  # The record of its deletion is not trusted, so the restored region keeps it.
            self._former.setdefault(new, self._current[new])
        self._current[new], entity.unique_id = entity, unique_id
        self._former.setdefault(name, entity)
        self._renamed |= {name, new}
        if not entry.is_ignored:
            self._taken.add(new)

    def _holder(self, name: _Name, entry: Entry, step: Step) -> _Entity:
        """Returns the entity that has the name in the region that made the write."""
        current, former = self._current.get(name), self._former.get(name)
        if former is None:
            return self._current.setdefault(name, _Entity())
        if not entry.is_after_restore:
            # Without a trusted record of who took the name, the write must not reach the one that gave it up.
            return current or _Entity(_NO_ID)
        return former if current is None or (current.is_lost and step.kind in WITH_PRINCIPALS) else current

    def resolved(self, step: Step, entities: dict[_Name, _Entity]) -> Step | None:
        """Returns the step to replay, or None if it could only reach a later user of the same name."""
        for place, name in enumerate(_names(step)):
            entity, noun = entities[name], name[1]
            if noun == "user" and name not in self._renamed:
                continue
            if entity.unique_id and place:
                step = step._replace(name=BY_ID + entity.unique_id)
            elif entity.unique_id:
                step = step._replace(target=("" if step.kind in NOUNS else f"{noun}/") + BY_ID + entity.unique_id)
            elif step.kind is Revocation.DELETE_USER and not step.is_undo and name in self._current:
                step = step._replace(value=self._current[name].unique_id or None)
            elif entity.is_deleted and step.kind is not Revocation.DELETE_USER:
                return None
        if step.value is not None and step.kind in WITH_PRINCIPALS:
            return step._replace(value=with_renamed_principals(step.value, partial(self._principal, entities)))
        return step

    def _principal(self, entities: dict[_Name, _Entity], arn: str) -> str:
        """Returns a reference to the user that the ARN stood for when the policy was written."""
        name = _user_in(arn)
        if name is None or name not in self._renamed:
            return arn
        entity = entities[name]
        if not (entity.unique_id or entity.is_deleted or name in self._taken):
            return arn
        # The ARN stays in the account, so that the account can still give such a key an administrator.
        return arn.partition(":user/")[0] + USER_BY_ID + (entity.unique_id or _NO_ID)


def _verb_and_name(record: WriteRecord) -> tuple[str, _Name]:
    """Returns Create, Update or Delete, and the name that the write gives. The verb is empty for other writes."""
    for noun in _FOLLOWED:
        verb = record.event.operation.removeprefix("iam:").removesuffix(noun.title())
        if verb in ("Create", "Update", "Delete"):
            return verb, (record.event.recipient_account_id, noun, _text(record.parameters, f"{noun}Name").lower())
    return "", ("", "", "")


def _names(step: Step) -> list[_Name]:
    """Returns the step's target if it is a user or group, and then the group of a membership."""
    noun, _, name = (
        f"{NOUNS[step.kind]}/{step.target}".partition("/") if step.kind in NOUNS else step.target.partition("/")
    )
    if noun not in _FOLLOWED or not step.account:
        return []
    group = [(step.account, "group", step.name.lower())] if step.kind in _MEMBERSHIPS else []
    return [(step.account, noun, name.lower()), *group]


def _principals(step: Step) -> list[_Name]:
    """Returns the users that the step's key policy or trust policy names."""
    arns: dict[str, str] = {}
    if step.value is not None and step.kind in WITH_PRINCIPALS:
        with_renamed_principals(step.value, lambda arn: arns.setdefault(arn, arn))
    return list(filter(None, map(_user_in, arns)))


def _user_in(arn: str) -> _Name | None:
    found = _USER_ARN.fullmatch(arn)
    return None if found is None else (found[1], "user", found[2].lower())


def _text(fields: object, name: str) -> str:
    value = fields.get(name) if isinstance(fields, dict) else None
    return value if isinstance(value, str) else ""
