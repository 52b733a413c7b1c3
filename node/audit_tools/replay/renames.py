"""Follows users and groups through renames, so that each step of a replay reaches the one that its write was about.

Records name users and groups, and the backup may know them by older names. The records of a creation and of a rename
also have the unique id. Steps refer to it wherever a name could mislead. If the records don't show whom a name means,
the write is left to the operator.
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
    """Whether the restored region may have made the write. Until a replay, its users have the names in the backup."""


@dataclass(slots=True)
class _Entity:
    """One user or group, under whichever name."""

    unique_id: str = ""
    is_deleted: bool = False
    """Whether the replay will delete it."""


_Found = list[tuple[Step, dict[_Name, _Entity | None]]]
"""A write's steps, each with the entities that its names stand for. None means that a name could mean several."""


def follow_renames(entries: Sequence[Entry]) -> list[tuple[Step, ...] | None]:
    """Returns each entry's steps with unique ids in place of names that changed. `entries` must be in time order.

    An entry's result is None if it revokes something, and the records don't show from whom.
    """
    history = _History()
    found = [history.add(entry) for entry in entries]
    return [history.resolved(steps) for steps in found]


class _History:
    def __init__(self) -> None:
        self._current: dict[_Name, _Entity] = {}
        self._holders: dict[_Name, list[_Entity]] = {}
        """All that have had each name, oldest first."""
        self._renamed: set[_Name] = set()
        """The names that a rename has given up or taken."""
        self._taken: set[_Name] = set()
        """The names that the replay may give to a renamed user."""

    def add(self, entry: Entry) -> _Found:
        """Returns each step of the next write, with the entities that its names stand for at that time."""
        verb, name = _verb_and_name(entry.record)
        noun = name[1]
        if verb == "Create" and entry.is_trusted:
            self._give(name, _Entity(_text(entry.record.response.get(noun), f"{noun}Id")))
        elif verb == "Create" and name in self._holders:
            self._holders[name].append(_Entity(_NO_ID))
        is_either_region = entry.is_after_restore and verb not in ("Create", "Update")
        holder = self._only_holder if is_either_region else self._holder
        found: _Found = [
            (step, {one: holder(one) for one in (*_names(step), *_principals(step))}) for step in entry.steps
        ]
        if verb == "Delete" and entry.is_trusted and (entity := holder(name)):
            self._current.pop(name, None)
            entity.is_deleted = noun == "user" and not entry.is_ignored
        if verb == "Update" and entry.is_trusted:
            self._rename(name, entry)
        return found

    def _give(self, name: _Name, entity: _Entity) -> _Entity:
        self._current[name] = entity
        self._holders.setdefault(name, []).append(entity)
        return entity

    def _rename(self, name: _Name, entry: Entry) -> None:
        (account, noun, old), record = name, entry.record
        new = (account, noun, _text(record.parameters, f"new{noun.title()}Name").lower() or old)
        unique_id = _text(record.response, f"{noun}Id")
        current = self._holder(name)
        candidates = [current, *(self._holders[name] if entry.is_after_restore else ())]
        entity = next((one for known in (unique_id, "") for one in candidates if one.unique_id == known), _Entity())
        if entity is current or not entry.is_after_restore:
            self._current.pop(name, None)
        self._give(new, entity).unique_id = unique_id
        self._renamed |= {name, new}
        if not entry.is_ignored:
            self._taken.add(new)

    def _holder(self, name: _Name) -> _Entity:
        """Returns the entity that has the name in the old region."""
        if name in self._current:
            return self._current[name]
        # Without a trusted record of who took the name, a write must not reach the one that gave it up.
        return _Entity(_NO_ID) if name in self._renamed else self._give(name, _Entity())

    def _only_holder(self, name: _Name) -> _Entity | None:
        """Returns the entity that has the name in the old or the restored region, or None if they may differ."""
        if name not in self._renamed:
            return self._holder(name)
        first, *others = self._holders[name]
        return first if all(other is first for other in others) else None

    def resolved(self, found: _Found) -> tuple[Step, ...] | None:
        """Returns a write's steps to replay, or None if a revocation among them could reach the wrong user or group."""
        steps = []
        for step, named in found:
            entities = {name: one for name, one in named.items() if one and self._can_name(name, one)}
            if len(entities) == len(named):
                steps.append(self._resolved_step(step, entities))
            elif not step.is_undo:
                return None
        return tuple(filter(None, steps))

    def _can_name(self, name: _Name, entity: _Entity) -> bool:
        """False for a user that the replay keeps, if its unique id is unknown and another may get its name."""
        return bool(entity.unique_id) or entity.is_deleted or name not in self._taken or name[1] != "user"

    def _resolved_step(self, step: Step, entities: dict[_Name, _Entity]) -> Step | None:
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
        if not (entity.unique_id or entity.is_deleted):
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
