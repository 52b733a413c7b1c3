"""Finds the principals that lose their access when the revocations made since a backup are repeated after a restore.

For example, after the backup a user got a new access key, and the old key was deleted. Only the deletion is repeated,
so the user ends up with neither key.

The audit trail doesn't show the backup's policies, group members or grantees. So a lockout is reported as certain only
if the revoking and the granting write name the same principal, and the revocation removes something outright. Other
lockouts are reported as possible.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from typing import Final, NamedTuple, override

from keycluster.cluster.policies.principal_element import named_identity
from keycluster.cluster.schema.replay.revocations import ADMINISTRATOR_STEPS, Revocation
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.policy_statements import listed
from keycluster.trail.replay.plan import Status, Task, Write
from keycluster.trail.replay.recreated_keys import RECREATION

WRITES_NAMED_MAX: Final = 3
"""The maximum number of revocations, and of grants, that are listed as the reasons for one lockout."""

_HOLDERS: Final = ("user", "role", "group")
_LABELS: Final = {
    "user": "user {name} in account {account}",
    "role": "role {name} in account {account}",
    "group": "the members of group {name} in account {account}",
    "policy": "the users, groups and roles with the policy or boundary {name}",
    "root": "the root of account {account}",
    "account": "the users and roles of account {account}",
    "key": "the users of key {name}",
    "alias": "the users of {name} in account {account}",
    "issuer": "the holders of identity tokens from {name}",
    "other": "{name}",
}
_INLINE: Final = (Revocation.NARROW_USER_POLICY, Revocation.NARROW_ROLE_POLICY, Revocation.NARROW_GROUP_POLICY)
_ACCESS_KEYS: Final = (Revocation.SUSPEND_ACCESS_KEY, Revocation.DEACTIVATE_ACCESS_KEY)
_ISSUERS: Final = (Revocation.NARROW_ISSUER, Revocation.NARROW_PROVIDER, Revocation.REMOVE_CLIENT_ID)
_RESTRICTIONS: Final = (
    *_INLINE,
    Revocation.COPY_POLICY_DENIALS,
    Revocation.COPY_GROUP_DENIALS,
    Revocation.SET_BOUNDARY,
    Revocation.SET_IAM_TAG,
    Revocation.RENAME_USER,
)
_NEW_ACCESS_KEYS: Final = (
    "iam:CreateAccessKey",
    "CreateAccessKey",
    "CreateScopedAccessKey",
    "RecoverAccessKey",
    "ReplaceRootKey",
)


@dataclass(eq=False, slots=True)
class Party:
    """A principal that may lose access after a restore, or a set of principals, such as the members of a group.

    A set is used where the audit trail doesn't show the individuals. A renamed principal remains the same `Party`.
    """

    kind: str
    account: str
    name: str
    is_new: bool = False
    is_deleted: bool = False

    @override
    def __str__(self) -> str:
        return _LABELS[self.kind].format(name=self.name, account=self.account)


@dataclass(slots=True)
class Lockout:
    party: Party
    is_certain: bool
    revocations: list[Write] = field(default_factory=list)
    grants: list[Write] = field(default_factory=list)
    access_keys: list[str] = field(default_factory=list)
    """The ids of the access keys that the old region had issued as replacements. They don't exist here."""


class _Way(Enum):
    """The kind of access that a write gives or revokes: IAM permissions, key policy or grant, role trust, or login.

    The `ANY_…` values are for revocations whose audit record doesn't name the affected principals or keys. For example,
    the record of restricting a group's policy doesn't list the group's users, so it counts as `ANY_USER`.
    """

    PERMISSION = auto()
    KEY = auto()
    TRUST = auto()
    LOGIN = auto()
    ANY_PRINCIPAL = auto()
    ANY_USER = auto()
    ANY_KEY = auto()


class _Grant(NamedTuple):
    write: Write
    party: Party
    way: _Way
    resource: Party | None = None
    """The key or role whose policy or grant gives the access."""


class _Revocation(NamedTuple):
    write: Write
    is_certain: bool


def find_lockouts(writes: Sequence[Write], *, restore_time: datetime) -> list[Lockout]:
    """Returns the principals that lose access after a restore, which repeats revocations but not new permissions.

    Principals that are sure to lose access are listed before those that only might. `writes` are audited API calls.
    The caller must first have replayed those that revoked access, as a dry run in the restored region, to find out
    which of them change anything.
    """
    history = _History()
    for write in writes:
        history.add(write, is_in_effect=write.is_in_backup or write.first.is_from(restore_time))
    return sorted(history.lockouts(), key=lambda one: (not one.is_certain, str(one.party)))


class _History:
    def __init__(self) -> None:
        self._parties: dict[tuple[str, str, str], Party] = {}
        self._grants: dict[tuple[object, ...], list[_Grant]] = {}
        """The grants that the old region still had and the restored one lacks, by the part of the state they set."""
        self._revocations: defaultdict[tuple[_Way, Party | str], list[_Revocation]] = defaultdict(list)

    def add(self, write: Write, *, is_in_effect: bool) -> None:
        """Records the access that an audited write gave or revoked. Call it for each write, in time order.

        `is_in_effect` says whether the restored region's state already includes the write.
        """
        if write.is_ignored:
            return
        self._follow_creation(write, is_in_effect=is_in_effect)
        slot, grants = self._grants_of(write)
        is_undo = bool(self._grants.pop(slot, None))
        if grants and not is_in_effect:
            self._grants[slot] = grants
        for task in write.tasks:
            self._add_task(write, task, was_in_backup=not (is_undo or is_in_effect))
        self._follow_name(write)

    def lockouts(self) -> Iterable[Lockout]:
        found: dict[Party, Lockout] = {}
        of_sets: defaultdict[tuple[_Way, str], list[_Grant]] = defaultdict(list)
        for grant in (one for grants in self._grants.values() for one in grants if not one.party.is_deleted):
            for party, revocation in self._causes(grant):
                _note(found, party, revocation, grant)
            if grant.party.kind in ("group", "policy", "account"):
                way = _Way.ANY_USER if grant.party.kind == "group" else _Way.ANY_PRINCIPAL
                of_sets[way, grant.party.account].append(grant)
        for (way, target), revocations in self._revocations.items():
            if way is _Way.PERMISSION and isinstance(target, Party) and not target.is_deleted:
                for wide in _sets_containing(target):
                    for grant in of_sets[wide, target.account][:WRITES_NAMED_MAX]:
                        _note(found, target, revocations[0]._replace(is_certain=False), grant)
        return found.values()

    def _causes(self, grant: _Grant) -> Iterator[tuple[Party, _Revocation]]:
        """Yields the revocations that may lock out a principal when a restore loses `grant`, a write that gave access.

        For example, after the backup a user got a new access key (`grant`), and the old access key was deleted. A
        restore repeats only revocations, so the user has neither key. This method then yields the user and the
        deletion.
        """
        party, way = grant.party, grant.way
        for own in self._first(_Way.LOGIN if way is _Way.LOGIN else _Way.PERMISSION, party):
            yield party, own._replace(is_certain=own.is_certain and way is not _Way.TRUST)
        if way is _Way.LOGIN:
            return
        others = [] if grant.resource is None else self._first(way, grant.resource)
        if way is _Way.TRUST and grant.resource is not None:
            yield from ((grant.resource, one) for one in others)
        if party.kind in (*_HOLDERS, "policy"):
            for wide in (*_sets_containing(party), *([] if way is _Way.KEY else [_Way.ANY_KEY])):
                others += self._first(wide, party.account)
        yield from ((party, one._replace(is_certain=False)) for one in others)

    def _first(self, way: _Way, target: Party | str) -> list[_Revocation]:
        return self._revocations.get((way, target), [])[:WRITES_NAMED_MAX]

    # Revocations.

    def _add_task(self, write: Write, task: Task, *, was_in_backup: bool) -> None:
        """Records whose access a repeated revocation takes away, and in which way."""
        step, account = task.step, write.record.event.recipient_account_id
        kind, is_repeated = step.kind, task.status in (Status.TO_REPLAY, Status.REPLAYED)
        is_removal = kind in (Revocation.DETACH_POLICY, Revocation.LEAVE_GROUP, Revocation.REVOKE_GRANT, *_ACCESS_KEYS)
        is_removal |= kind in _INLINE and step.value is None
        # If a removal finds nothing, although its target was in the backup, an earlier run has repeated it.
        is_done = task.status is Status.NOTHING_TO_REVOKE and is_removal and was_in_backup
        # An unsigned revocation isn't repeated yet, but the operator who decides about it should know its effect.
        if not (is_repeated or is_done or task.status is Status.UNSIGNED):
            return

        def note(way: _Way, target: Party | str | None, *, is_certain: bool = False) -> None:
            # A party that is newer than the backup had nothing in it, so no earlier run removed anything.
            if target is None or (isinstance(target, Party) and target.is_new and is_done):
                return
            revocations = self._revocations[way, target]
            revocation = _Revocation(write, is_certain and is_repeated)
            # `_first` takes only a few, and must not miss the one that makes a lockout certain.
            is_first = revocation.is_certain and not (revocations and revocations[0].is_certain)
            revocations.insert(0 if is_first else len(revocations), revocation)

        # If the record doesn't name those who lose access, the revocation also counts for a whole account (`ANY_…`).
        subject = self._subject(write) or (self._principal(task.resource) if task.resource else None)
        if kind in _ACCESS_KEYS:
            is_root = subject is not None and subject.kind == "account"
            note(_Way.LOGIN, self._party("root", subject.account) if subject and is_root else subject, is_certain=True)
        elif kind in (Revocation.DELETE_USER, Revocation.DELETE_ROLE):
            note(_Way.LOGIN, subject, is_certain=True)
        elif kind is Revocation.NARROW_TRUST_POLICY:
            note(_Way.TRUST, subject)
            note(_Way.ANY_KEY, account)
        elif kind in (Revocation.NARROW_KEY_POLICY, Revocation.REVOKE_GRANT) and step.name not in ADMINISTRATOR_STEPS:
            note(_Way.KEY, self._party("key", "", step.target))
            note(_Way.ANY_KEY, account)
        elif kind is Revocation.SET_TAG:  # A policy's condition may depend on the key's tag.
            note(_Way.KEY, self._party("key", "", step.target))
        elif kind is Revocation.NARROW_MANAGED_POLICY:
            note(_Way.PERMISSION, self._party("policy", account, step.target))
            note(_Way.ANY_PRINCIPAL, account)
        elif is_removal or kind in _RESTRICTIONS:
            note(_Way.PERMISSION, subject, is_certain=is_removal)
            note(_Way.ANY_USER, account if subject is not None and subject.kind == "group" else None)
        else:
            note(_Way.LOGIN, self._users_of(kind, step.target, account), is_certain=kind is Revocation.SET_ALIAS)

    def _users_of(self, kind: Revocation, target: str, account: str) -> Party | None:
        if kind is Revocation.SET_ALIAS:
            return self._party("alias", account, target)
        if kind is Revocation.CANCEL_KEY_DELETION:  # It leaves the key disabled.
            return self._party("key", "", target)
        return self._party("issuer", "", target.removeprefix("https://")) if kind in _ISSUERS else None

    # Grants.

    def _grants_of(self, write: Write) -> tuple[tuple[object, ...], list[_Grant]]:
        """Returns an identifier of the setting that an audited write changed, and the access that the new value grants.

        A setting is, for example, one access key, one key policy or one role's trust policy.
        """
        record, subject = write.record, self._subject(write)
        operation, asked, account = record.event.operation, record.parameters, record.event.recipient_account_id

        # A new access key, or a trust policy. `add` forgets a grant when a later write has the same identifier, so an
        # access key's creation and deletion must share one, as must a role's creation and its later trust policies.
        if operation in _NEW_ACCESS_KEYS:
            owner = subject or self._party("root", _text(asked, "account") or _text(record.response, "account"))
            return ("access key", _new_access_key(write) or record.event.event_id), [_Grant(write, owner, _Way.LOGIN)]
        if operation in ("iam:CreateRole", "iam:UpdateAssumeRolePolicy") and subject is not None:
            trusted = _allowed(asked.get("policyDocument") or asked.get("assumeRolePolicyDocument")) or ()
            return ("trust", subject), [_Grant(write, self._principal(one), _Way.TRUST, subject) for one in trusted]

        if not write.steps:
            return (), []
        step = write.steps[0]
        kind = step.kind
        if kind in _ACCESS_KEYS:
            return ("access key", step.target), [_Grant(write, subject, _Way.LOGIN)] if step.is_undo and subject else []
        if kind in (Revocation.NARROW_KEY_POLICY, Revocation.REVOKE_GRANT):
            grantee = _text(asked, "granteePrincipal") or _text(asked, "granteeServicePrincipal")
            named = [grantee] if grantee else _allowed(asked.get("policy")) or ()
            key = self._party("key", "", step.target)
            return step.slot, [_Grant(write, self._principal(one), _Way.KEY, key) for one in named]

        # Every other write gives access to at most one party.
        party, way = subject, _Way.PERMISSION
        if kind is Revocation.NARROW_MANAGED_POLICY:  # A new policy reaches nobody until it is attached.
            party = self._party("policy", account, step.target)
            gives = operation != "iam:CreatePolicy" and _allowed(step.value) is not None
        elif kind in _INLINE:
            gives = _allowed(step.value) is not None
        elif kind in (Revocation.COPY_POLICY_DENIALS, Revocation.COPY_GROUP_DENIALS, Revocation.SET_BOUNDARY):
            # Attaching a policy or joining a group may allow more, but only its Deny statements are repeated. A
            # boundary counts as a grant only when it is removed.
            gives = step.is_undo or kind is not Revocation.SET_BOUNDARY
        elif kind in (Revocation.DISABLE_KEY, Revocation.DISABLE_KEY_MATERIAL):
            party, way, gives = self._party("key", "", step.target), _Way.LOGIN, step.is_undo
        else:
            party, way = self._users_of(kind, step.target, account), _Way.LOGIN
            gives = step.is_undo or step.value is not None
            if kind is Revocation.SET_ALIAS:  # The replay can't point it at a key that the backup lacks.
                gives = self._party("key", "", step.value or "").is_new
        # An earlier restore's replay has a policy or a value too, but only narrowed the setting, so it gave no access.
        is_grant = gives and operation != "ReplayRevocation"
        return step.slot, [_Grant(write, party, way)] if party is not None and is_grant else []

    # Names.

    def _party(self, kind: str, account: str, name: str = "") -> Party:
        known = kind, account, name.lower() if kind in _HOLDERS else name
        return self._parties.setdefault(known, Party(kind, account, name))

    def _subject(self, write: Write) -> Party | None:
        """Returns the IAM user, role or group that an audited write applies to, or None.

        If the write names both a user and a group, as AddUserToGroup does, the user is returned.
        """
        record = write.record
        for kind in _HOLDERS:
            if name := _text(record.parameters, f"{kind}Name") or _text(
                record.response.get("accessKey"), f"{kind}Name"
            ):
                return self._party(kind, record.event.recipient_account_id, name)
        return None

    def _principal(self, text: str) -> Party:
        if named := named_identity(text):
            return self._party("role" if named.is_role else "user", named.account, named.name)
        if text.isdigit() or (text.startswith("arn:") and text.endswith(":root")):
            return self._party("account", account_of(text) or text)
        return self._party("other", "", "any principal" if text == "*" else text)

    def _follow_creation(self, write: Write, *, is_in_effect: bool) -> None:
        """Notes that an audited write created a key, user, role or group. Other writes are ignored.

        `is_in_effect` says whether the restored region already reflects the write.
        """
        event, subject = write.record.event, self._subject(write)
        if event.operation == "CreateKey" and not is_in_effect and write.rule is not RECREATION:
            self._party("key", "", event.key.rpartition("/")[2]).is_new = True
        if subject is None or event.operation != f"iam:Create{subject.kind.title()}":
            return
        # If a user or role was deleted after the backup and then recreated, a restore repeats only the deletion. So the
        # creation counts as a login that the principal loses.
        if subject.is_deleted and not is_in_effect and subject.kind != "group":
            self._grants["creation", subject] = [_Grant(write, subject, _Way.LOGIN)]
        subject.is_new, subject.is_deleted = not (subject.is_deleted or is_in_effect), False

    def _follow_name(self, write: Write) -> None:
        subject, operation = self._subject(write), write.record.event.operation
        if subject is None:
            return
        title = subject.kind.title()
        subject.is_deleted |= operation in (f"iam:Delete{title}", "iam:DeleteServiceLinkedRole")
        if operation == f"iam:Update{title}" and (name := _text(write.record.parameters, f"new{title}Name")):
            del self._parties[subject.kind, subject.account, subject.name.lower()]
            self._parties[subject.kind, subject.account, name.lower()], subject.name = subject, name


def _sets_containing(party: Party) -> tuple[_Way, ...]:
    """Returns the wildcards that match the principal `party`: "any principal" and, unless it is a role, "any user".

    The audit trail doesn't always show whose access a revocation removed. Those revocations are indexed under a
    wildcard, so the result is used to look up the ones that may affect `party`.
    """
    return (_Way.ANY_PRINCIPAL,) if party.kind == "role" else (_Way.ANY_PRINCIPAL, _Way.ANY_USER)


def _note(found: dict[Party, Lockout], party: Party, revocation: _Revocation, grant: _Grant) -> None:
    """Records in `found` that `party`, a principal or set of principals, may lose its access after a restore.

    Two writes from after the backup are stored as the explanation. `revocation` removed the party's old access, and is
    repeated after the restore. `grant` gave the party new access, and isn't repeated.
    """
    lockout = found.get(party)
    # Writes that are certain to lock the party out replace those that only might.
    if lockout is None or (revocation.is_certain and not lockout.is_certain):
        lockout = found[party] = Lockout(party, revocation.is_certain)
    if grant.write.record.event.operation in _NEW_ACCESS_KEYS:
        lockout.access_keys = list(filter(None, dict.fromkeys((*lockout.access_keys, _new_access_key(grant.write)))))
    if lockout.is_certain == revocation.is_certain:
        for writes, write in ((lockout.revocations, revocation.write), (lockout.grants, grant.write)):
            if len(writes) < WRITES_NAMED_MAX and all(other is not write for other in writes):
                writes.append(write)


def _new_access_key(write: Write) -> str:
    response = write.record.response
    return _text(response.get("accessKey", response), "accessKeyId")


def _allowed(document: object) -> list[str] | None:
    """Returns the principals of a policy's Allow statements, or None if it has no such statement.

    The document may be malformed: it hasn't been validated, and may come from an unsigned audit record.
    """
    try:
        policy = json.loads(document) if isinstance(document, str) else None
    except ValueError, RecursionError:
        return None
    statements = listed(policy.get("Statement")) if isinstance(policy, dict) else []
    elements = [one.get("Principal", "*") for one in statements if _text(one, "Effect") == "Allow"]
    values = (value for one in elements for value in (one.values() if isinstance(one, dict) else [one]))
    names = dict.fromkeys(name for value in values for name in listed(value) if isinstance(name, str))
    return list(names) if elements else None


def _text(fields: object, name: str) -> str:
    value = fields.get(name) if isinstance(fields, dict) else None
    return value if isinstance(value, str) else ""
