"""Makes a revocation that is repeated after a restore apply to the right user, role or group, despite renames.

Names can pass from one identity to another, so this module replaces them with IAM unique ids. Newer audit records (from
region version 4 on) include those ids. For older records, the module follows the audited creations and renames to find
out who had the name at the time. If it can't tell, the operator must handle the revocation manually.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.principal_names import with_renamed_principals
from keycluster.cluster.policies import LINKED_PATH
from keycluster.cluster.policies.principal_element import named_identity
from keycluster.cluster.schema.replay.revocations import BY_ID, NOUNS, WITH_ID, Revocation
from keycluster.trail.replay.steps import Step
from keycluster.trail.replay.writes import WriteRecord

DELETIONS: Final = (Revocation.DELETE_USER, Revocation.DELETE_ROLE)
WITH_PRINCIPALS: Final = (Revocation.NARROW_KEY_POLICY, Revocation.NARROW_TRUST_POLICY)
_GROUP_ARN: Final = re.compile(r"arn:[^:]+:iam::([0-9]{12}):group(?:/.*)?/([^/]+)")
_NO_ID: Final = "deleted"
_FOLLOWED: Final = ("user", "role", "group")
_MEMBERSHIPS: Final = (Revocation.LEAVE_GROUP, Revocation.COPY_GROUP_DENIALS)

_Name = tuple[str, str, str]
"""Identifies a user, role or group by its account, its kind (one of `_FOLLOWED`), and its name in lower case."""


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
    """One user, role or group, tracked across its renames."""

    unique_id: str = ""
    is_deleted: bool = False
    """Whether the replay will delete this user, role or group."""


class Ambiguous(NamedTuple):
    """Marks an audited write that can't be repeated safely, because it could mean several users, roles or groups."""

    name: str
    """The name that could mean several users, roles or groups, such as `user/ann`."""


_Found = list[tuple[Step, dict[_Name, _Entity | None]]]
"""A write's steps, each with the entities that its names stand for. None means that a name could mean several."""


def follow_renames(entries: Sequence[Entry]) -> list[tuple[Step, ...] | Ambiguous]:
    """Returns, for each audited write, the steps that revoke the same access again after a restore.

    In the steps, unique ids replace the names of users, roles and groups. `entries` must be in time order.
    """
    history = _History()
    found = [history.add(entry) for entry in entries]
    return [history.resolved(steps) for steps in found]


class _History:
    def __init__(self) -> None:
        self._current: dict[_Name, _Entity] = {}
        self._holders: dict[_Name, list[_Entity]] = {}
        """The users, roles or groups that have had each name, oldest first."""
        self._renamed: set[_Name] = set()
        """The names that a rename has given up or taken."""
        self._taken: set[_Name] = set()
        """The names that the replay may give to a renamed user."""
        self._seen_ids: set[str] = set()
        """The unique ids that can't belong to an entity which is only known by its name."""

    def add(self, entry: Entry) -> _Found:
        """Updates the history of IAM names with an audited write. Call it for each write, in time order.

        If the write revoked access, returns the steps that revoke it again after a restore. Each step is paired with
        the users, roles and groups that it referred to at the time of the write.
        """
        verb, name = _verb_and_name(entry.record)
        noun = name[1]
        recorded = {one: self._recorded(one, unique_id, entry) for one, unique_id in _unique_ids(entry.record).items()}
        own_id = _text(entry.record.response.get(noun, entry.record.response), f"{noun}Id")
        self._seen_ids.add(own_id)
        if verb == "Create" and entry.is_trusted:
            self._give(name, _Entity(own_id))
        elif verb == "Create" and name in self._holders:
            self._holders[name].append(_Entity(_NO_ID))
        is_either_region = entry.is_after_restore and verb not in ("Create", "Update")
        holder = self._only_holder if is_either_region else self._holder
        found: _Found = [
            (step, {one: recorded.get(one) or holder(one) for one in (*_names(step), *_principals(step))})
            for step in entry.steps
        ]
        if verb == "Delete" and entry.is_trusted and (entity := recorded.get(name) or holder(name)):
            if self._current.get(name, entity).unique_id == entity.unique_id:
                self._current.pop(name, None)
            entity.is_deleted = noun != "group" and not entry.is_ignored
        if verb == "Update" and noun != "role" and entry.is_trusted:
            self._rename(name, entry)
        return found

    def _recorded(self, name: _Name, unique_id: str, entry: Entry) -> _Entity:
        """Returns the object that tracks a user, role or group, given the name and unique id from an audit record.

        If earlier records mentioned the same identity by name only, the object created for those records is reused.
        """
        holders = self._holders.get(name, [])
        named = holders[0] if holders and entry.is_after_restore else self._current.get(name)
        is_same = named is not None and not named.unique_id and unique_id not in self._seen_ids
        entity = named if named is not None and is_same else _Entity(unique_id)
        if entry.is_trusted:
            entity.unique_id = unique_id
            self._seen_ids.add(unique_id)
            if not holders:
                self._give(name, entity)
        return entity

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
        """Returns the IAM user, role or group that has this name, according to the audit records processed so far.

        If a rename freed the name and nobody is known to have taken it, returns a placeholder that matches no identity.
        """
        if name in self._current:
            return self._current[name]
        # Without a trusted record of who took the name, a write must not reach the one that gave it up.
        return _Entity(_NO_ID) if name in self._renamed else self._give(name, _Entity())

    def _only_holder(self, name: _Name) -> _Entity | None:
        """Returns the IAM user, role or group with this name, or None if several have had the name because of renames.

        Use it if an audit record could come from either the original region or its restored copy. A restore undoes
        recent renames, so the same name could mean a different identity in each region.
        """
        if name not in self._renamed:
            return self._holder(name)
        first, *others = self._holders[name]
        return first if all(other is first for other in others) else None

    def resolved(self, found: _Found) -> tuple[Step, ...] | Ambiguous:
        """Returns the steps in `found`, which revoke access again after a restore, with IAM names replaced by ids.

        Returns `Ambiguous` instead if one of the steps could affect the wrong identity.
        """
        steps = []
        for step, named in found:
            entities = {name: one for name, one in named.items() if one and self._can_name(name, one)}
            if len(entities) == len(named):
                steps.append(self._resolved_step(step, entities))
            elif not step.is_undo:
                return Ambiguous("/".join(min(named.keys() - entities.keys())[1:]))
        return tuple(filter(None, steps))

    def _can_name(self, name: _Name, entity: _Entity) -> bool:
        """Whether a revocation that is repeated after a restore can identify this user, role or group unambiguously.

        For example, a revocation is for the user `ann`, whose unique id is unknown, and the audit trail also renames
        `bob` to `ann`. Once that rename has been repeated, the name could select the wrong user, so the result is
        false.
        """
        return bool(entity.unique_id) or entity.is_deleted or name not in self._taken or name[1] != "user"

    def _resolved_step(self, step: Step, entities: dict[_Name, _Entity]) -> Step | None:
        """Returns the revocation with the names of users, roles and groups replaced by their unique ids.

        Returns None if the revocation's target was deleted and its id is unknown. Repeating that revocation by name
        could only affect a different identity that was given the name later.
        """
        is_creation = step.kind in DELETIONS and step.is_undo  # It protects the new entity from a deletion by name.
        for place, name in enumerate(_names(step)):
            entity, noun = entities[name], name[1]
            if entity.is_deleted and not entity.unique_id and step.kind not in DELETIONS:
                return None
            if name not in self._renamed and (is_creation or not entity.unique_id):
                continue
            if entity.unique_id and place:
                step = step._replace(name=BY_ID + entity.unique_id)
            elif entity.unique_id:
                step = step._replace(target=("" if step.kind in NOUNS else f"{noun}/") + BY_ID + entity.unique_id)
            elif step.kind is Revocation.DELETE_USER and not step.is_undo and name in self._current:
                step = step._replace(value=self._current[name].unique_id or None)
        if step.value is not None and step.kind in WITH_PRINCIPALS:
            return step._replace(value=with_renamed_principals(step.value, partial(self._principal, entities)))
        return step

    def _principal(self, entities: dict[_Name, _Entity], arn: str) -> str:
        """Appends to a principal's ARN the unique id of the user or role that it meant when the policy was written.

        This keeps a policy that is reapplied after a restore from matching another principal of the same name. If the
        principal still exists but its id is unknown, the ARN is returned unchanged.
        """
        name = _name_in(arn)
        entity = _Entity() if name is None else entities[name]
        # A deleted principal whose id is unknown gets an id that matches nobody.
        unique_id = entity.unique_id or (_NO_ID if entity.is_deleted else "")
        return arn + WITH_ID + unique_id if unique_id else arn


def _unique_ids(record: WriteRecord) -> dict[_Name, str]:
    """Returns the unique ids that an audit record gives for the names of users, roles and groups.

    Service-linked roles are left out: such a role stands for an AWS service, so the role's name is identification
    enough.
    """
    recorded = (one for one in record.event.chain.unique_ids if f":role{LINKED_PATH}" not in one.arn)
    return {name: one.id for one in recorded if (name := _name_in(one.arn))}


def _verb_and_name(record: WriteRecord) -> tuple[str, _Name]:
    """Returns the verb (Create, Update or Delete) and the name from an audited write to a user, role or group.

    For example, DeleteUser gives "Delete" and the user's name. Both are empty for any other operation.
    """
    for noun in _FOLLOWED:
        verb = record.event.operation.removeprefix("iam:").removesuffix(noun.title())
        if verb in ("Create", "Update", "Delete"):
            return verb, (record.event.recipient_account_id, noun, _text(record.parameters, f"{noun}Name").lower())
    return "", ("", "", "")


def _names(step: Step) -> list[_Name]:
    """Returns the name of the user, role or group that a revocation applies to, or [] for any other target.

    If the revocation changes a user's group membership, the group's name comes second.
    """
    noun, _, name = (
        f"{NOUNS[step.kind]}/{step.target}".partition("/") if step.kind in NOUNS else step.target.partition("/")
    )
    if noun not in _FOLLOWED or not step.account:
        return []
    group = [(step.account, "group", step.name.lower())] if step.kind in _MEMBERSHIPS else []
    return [(step.account, noun, name.lower()), *group]


def _principals(step: Step) -> list[_Name]:
    """Returns the users and roles named in the key policy or trust policy that the revocation `step` writes, if any."""
    arns: dict[str, str] = {}
    if step.value is not None and step.kind in WITH_PRINCIPALS:
        with_renamed_principals(step.value, lambda arn: arns.setdefault(arn, arn))
    return list(filter(None, map(_name_in, arns)))


def _name_in(arn: str) -> _Name | None:
    if named := named_identity(arn):
        return named.account, "role" if named.is_role else "user", named.name.lower()
    found = _GROUP_ARN.fullmatch(arn)
    return None if found is None else (found[1], "group", found[2].lower())


def _text(fields: object, name: str) -> str:
    value = fields.get(name) if isinstance(fields, dict) else None
    return value if isinstance(value, str) else ""
