"""Extends a search to all that its filters stand for, and reports what it can't reach.

An access key stands for the sessions that it started too, an alias for its keys, and a user for its other names. The
records that link them can be of any age, so they are collected from the whole trail first.

A session's records name the users, roles, accounts and tokens that it descends from. Links add what they don't: earlier
sessions, another account's unique ids, and the origins of sessions from before region version 5.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, datetime, timedelta
from typing import Final, NamedTuple

from keycluster.cluster.schema.audit.iam_fields import ACCESS_KEY, GROUP, USER
from keycluster.cluster.wire.arn import Arn, account_of
from keycluster.node.audit_tools.reading.events import KEY, Event, Identity
from keycluster.node.audit_tools.reading.files import TrailFile
from keycluster.node.audit_tools.reading.filters import CallerFilter, caller_named, operations_named, short_name
from keycluster.node.audit_tools.reading.iam_resources import IamResource, iam_resources, resource_named
from keycluster.node.audit_tools.reading.query import Query, matching_records

_NAMING: Final = Query(
    operation="CreateAlias UpdateAlias DeleteAlias iam:UpdateUser iam:UpdateGroup CreateAccessKey "
    "CreateScopedAccessKey iam:CreateUser",
    succeeded=True,
)
_LINKING: Final = replace(_NAMING, operation=f"sts:AssumeRole sts:GetSessionToken {_NAMING.operation}")
LINK_BYTES: Final = 300
"""The memory that one link takes."""
STARTER_LINKS: Final = 2
"""The identity of a caller that started sessions takes as much memory as this many links."""
LISTED_MAX: Final = 5
"""The number of keys, accounts or renames that a note names."""
UNKNOWN_CALLER_TEXT: Final = (
    "No searched account is known to have this caller. If it is another account's, its calls are missing, because "
    "their records here have no name or access key. Search for that account's id."
)
UNSEEN_CALLER_TEXT: Final = (
    "This caller wasn't seen, so its name may be mistyped or cut short. Search for it without other filters to check."
)
UNKNOWN_KEY_TEXT: Final = "This account has no key with this id, so calls with it may be missing."
OWNERS_TRAIL_TEXT: Final = "Search with an access key of the key's account, or search that account's files."
INACTIVE_KEY_TEXT: Final = (
    "Attempts with an access key after its deactivation, deletion or expiry aren't attributed to it. They are only "
    "counted, in the operators' trail."
)
OPERATORS_TEXT: Final = (
    "An operator's changes to an access key, such as DeactivateAccessKey, don't name the key's user. Those before "
    "region version 5 are only in the operator's own trail."
)


class _Alias(NamedTuple):
    name: str
    """In lower case."""
    key_arn: str


class _Rename(NamedTuple):
    time: datetime
    old: IamResource
    new: IamResource


@dataclass(slots=True)
class _Day:
    sessions: dict[str, dict[str, str]] = field(default_factory=dict)
    """The account of each session, by the access key ids of its parent and of itself."""
    aliases: set[_Alias] = field(default_factory=set)
    renames: set[_Rename] = field(default_factory=set)
    role_sessions: dict[Identity, set[str]] = field(default_factory=dict)
    """The access key ids of the role sessions that each caller started."""
    created: dict[str, set[str]] = field(default_factory=dict)
    """The ids of new access keys, by the id of the access key that created them."""
    callers: set[str] = field(default_factory=set)
    """The access key ids and `user/NAME`s that were created or renamed, or started a session, in lower case."""
    count: int = 0


@dataclass(slots=True)
class ExtendedQuery:
    query: Query
    notes: list[str] = field(default_factory=list)
    omissions: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    """These three are those of `LookupEventsResponse`. Unless all accounts are searched, a doubt is an omission."""
    session_accounts: set[str] = field(default_factory=set)
    """The accounts in which the caller has started sessions."""

    is_caller_known: bool = False
    """Whether the caller is known to belong to a searched account."""
    is_key_own: bool | None = None
    """Whether the searched account owns the key that the query names by its id. None in a search of files."""
    was_always_valid: bool = False
    """Whether the caller is an access key that is known never to have been deactivated, or to have expired."""

    def copy(self) -> ExtendedQuery:
        return replace(self, notes=[*self.notes], omissions=[*self.omissions], doubts=[*self.doubts])

    def check_reach(self, *, accounts: Collection[str], regions: Collection[str]) -> None:
        """Reports a caller, resource or key whose records are in a trail that isn't searched, or don't name it."""
        caller = caller_named(self.query.caller) if self.query.caller else CallerFilter()
        # A resource owner's copy of another account's call has that account's id, but not the principal's name.
        if caller.principals and caller.account and caller.account not in accounts:
            self.doubts.append(
                f"Calls by this principal are missing: only the trail of account {caller.account} has its name. Search "
                "for that account's id, or for the principal's unique id."
            )
        is_named = any(name.startswith(("user/", "assumed-role/")) for name in caller.principals)
        if is_named and not caller.account and not self.is_caller_known:
            self.doubts.append(UNKNOWN_CALLER_TEXT)

        # A mistyped name and a caller who did nothing both give an empty result, which must not read as an all-clear.
        is_subject = any(name.startswith("web-identity/") for name in caller.principals)
        if (is_subject or (is_named and caller.account in accounts)) and not self.is_caller_known:
            self.notes.append(UNSEEN_CALLER_TEXT)
        if caller.access_key_id.startswith(("akia", "asia")) and not (self.query.succeeded or self.was_always_valid):
            self.notes.append(INACTIVE_KEY_TEXT)
        may_deactivate = not self.query.operation or "DeactivateAccessKey" in operations_named(self.query.operation)
        if may_deactivate and self.query.resource and resource_named(self.query.resource).type in (USER, ACCESS_KEY):
            self.notes.append(OPERATORS_TEXT)

        # Only the owner's trail has all calls with a key. Any other has just its own account's.
        key = Arn.parse(self.query.key)
        if key is not None and key.account not in accounts:
            self.doubts.append(
                f"Calls with this key are missing: only the trail of its account, {key.account}, has them all. "
                f"{OWNERS_TRAIL_TEXT}"
            )
        elif key is None and self.query.key and not _alias_of(self.query) and self.is_key_own is False:
            self.doubts.append(f"{UNKNOWN_KEY_TEXT} {OWNERS_TRAIL_TEXT} For a deleted key, search for its ARN.")

        # Each region records only the calls that it has served.
        region = key.region.lower() if key else ""
        if region and region not in regions:
            self.omissions.append(f"Calls with this key are missing: they are in the trail of region {region}.")
        elif len(regions) == 1 and any(
            short_name(key).startswith("mrk-") for key in (self.query.key, *self.query.keys)
        ):
            self.notes.append("This is a multi-Region key. Calls with its related keys are in their regions' trails.")


def follows_names(query: Query) -> bool:
    """Whether the query has an alias, or a resource that can be renamed."""
    return bool(_alias_of(query) or _renamable_of(query))


def may_leave_account(query: Query) -> bool:
    """Whether the caller is a role, whose sessions in other accounts only links reveal: no origin there names it."""
    return "role/" in query.caller.lower() and not query.own_calls_only


def follows_sessions(query: Query) -> bool:
    """Whether the caller can be an access key, a user or one session. Other callers are found by origins alone."""
    if not query.caller or query.own_calls_only:
        return False
    names = caller_named(query.caller).principals
    return any(name.startswith(("user/", "assumed-role/")) and not name.endswith("/") for name in names)


class Links:
    """The links in the files that were added. Beyond `bytes_max`, those of the oldest days are dropped."""

    def __init__(self, bytes_max: float = math.inf, *, with_sessions: bool = True) -> None:
        """Sessions far outnumber all other links, so only a search that follows them should collect them."""
        self.query = _LINKING if with_sessions else _NAMING
        """Selects the records that have links."""
        self.size = 0
        self.since = date.min
        """The first day whose links are kept."""
        self._bytes_max = bytes_max
        self._days: dict[date, _Day] = {}

    def add(self, file: TrailFile, content: bytes) -> None:
        """Adds the links in a file's JSON, or in one of its parts. Raises `DamagedFile`."""
        if file.newest.date() < self.since:
            return
        for record in matching_records(self.query, file, content):
            day = self._days.setdefault(file.newest.date(), _Day())
            starters = len(day.role_sessions)
            _add_links(day, record.event)
            count = 1 + STARTER_LINKS * (len(day.role_sessions) - starters)
            day.count += count
            self.size += LINK_BYTES * count
        while self.size > self._bytes_max:
            oldest = min(self._days)
            self.size -= LINK_BYTES * self._days.pop(oldest).count
            self.since = oldest + timedelta(days=1)

    def extend(self, query: Query, *, accounts: Collection[str], alias_key: str = "") -> ExtendedQuery:
        """`accounts` are those whose files are searched. `alias_key` is the ARN of the alias's key, if it is known."""
        found = ExtendedQuery(query)
        if _alias_of(query):
            self._add_keys(found, alias_key)
        if not query.own_calls_only and (user := _user_of(query)):
            found.query = replace(found.query, caller_ids=self._renamed(found, user, "calls"))
        if query.caller and not query.own_calls_only and caller_named(query.caller).principals:
            self._add_sessions(found, accounts)
        if query.caller:
            found.is_caller_known = self._knows(caller_named(query.caller), accounts)
        if resource := _renamable_of(query):
            found.query = replace(found.query, resource_ids=self._renamed(found, resource, "changes"))
        if self.since > date.min:
            found.omissions.append(
                f"Sessions, alias changes and renames before {self.since} aren't followed: the trail has too many. "
                "An operator can search its files."
            )
        return found

    def _knows(self, caller: CallerFilter, accounts: Collection[str]) -> bool:
        names, key = {caller.identifier, *caller.principals}, caller.access_key_id.upper()
        return any(
            not names.isdisjoint(day.callers) or any(started.get(key) in accounts for started in day.sessions.values())
            for day in self._days.values()
        )

    def _add_keys(self, found: ExtendedQuery, alias_key: str) -> None:
        text, name = found.query.key, _alias_of(found.query)
        start = text.lower().removesuffix(name)  # Of an ARN: up to the account.
        linked = (one.key_arn for day in self._days.values() for one in day.aliases if one.name == name)
        keys = frozenset(arn for arn in (*linked, alias_key) if arn and arn.startswith(start))
        found.query, ids = replace(found.query, keys=keys), _listed(sorted(map(short_name, keys)))
        if not keys:
            found.doubts.append(
                f"Only calls that named {text} are included, and a Decrypt needn't. No record shows its key: it may "
                "be mistyped, another account's, or older than the trail. Search for the key's id."
            )
        elif len(keys) == 1:
            found.notes.append(f"{text} stands for the key {ids}.")
        else:
            found.notes.append(f"{text} has pointed to {len(keys):,} keys, and stands for all of them: {ids}.")

    def _add_sessions(self, found: ExtendedQuery, accounts: Collection[str]) -> None:
        caller, access_key_id = caller_named(found.query.caller), _access_key_of(found.query)
        started = {
            session: day.sessions[who.access_key_id.upper()][session]
            for day in self._days.values()
            for who, its_sessions in day.role_sessions.items()
            if caller.matches(who) or who.unique_id in found.query.caller_ids
            for session in its_sessions
        }
        sessions = self._with_chained(started | ({access_key_id: ""} if access_key_id else {}))
        if access_key_id:
            self._name_created_keys(found, sessions)
            del sessions[access_key_id]
        found.query = replace(found.query, sessions=frozenset(sessions))
        found.session_accounts = set(sessions.values())
        elsewhere = Counter(account for account in sessions.values() if account not in accounts)
        if included := len(sessions) - elsewhere.total():
            found.notes.append(
                f"Sessions that this caller started, directly or in a chain, are included: {included:,}."
            )
        if elsewhere:
            found.omissions.append(
                f"Sessions that this caller started in other accounts may be missing: {elsewhere.total():,}. Their "
                f"calls, and the sessions that they started, are in the trail of {_listed(sorted(elsewhere))}."
            )

    def _name_created_keys(self, found: ExtendedQuery, creators: Collection[str]) -> None:
        created = (keys for day in self._days.values() for by, keys in day.created.items() if by in creators)
        if ids := sorted(set[str]().union(*created)):
            rest = " The operation Create*AccessKey finds them all." if len(ids) > LISTED_MAX else ""
            found.notes.append(
                f"This caller or its sessions created access keys, whose calls need a search of their own: "
                f"{_listed(ids)}.{rest}"
            )

    def _with_chained(self, starts: dict[str, str]) -> dict[str, str]:
        """Adds all sessions that are chained from these credentials. Maps access key ids to their accounts."""
        found, count = dict(starts), 0
        while count < len(found):  # After a correction of the time, a session may be dated before its parent.
            count = len(found)
            for _, day in sorted(self._days.items()):
                waiting = list(day.sessions.keys() & found.keys())
                while waiting:
                    children = day.sessions.get(waiting.pop(), {})
                    waiting += children.keys() - found.keys()
                    found |= children
        return found

    def _renamed(self, found: ExtendedQuery, wanted: IamResource, noun: str) -> frozenset[str]:
        """Returns the unique ids of the users or groups that were renamed from or to this name."""
        renames = (one for day in self._days.values() for one in day.renames)
        mine = sorted(one for one in renames if wanted.includes(one.old) or wanted.includes(one.new))
        if followed := [_told(one) for one in mine if one.old.unique_id]:
            found.notes.append(f"Renamed: {_listed(followed)}. The {noun} under all names are included.")
        if lost := [_told(one) for one in mine if not one.old.unique_id]:
            found.omissions.append(f"Renamed: {_listed(lost)}. The {noun} under the other name are missing.")
        return frozenset(one.old.unique_id for one in mine) - {""}


def _add_links(day: _Day, event: Event) -> None:
    asked, response = event.request_parameters, event.response_elements
    if response is not None and response.credentials is not None:
        parent, child = event.user_identity.access_key_id.upper(), response.credentials.access_key_id
        session = response.assumed_role_user
        if child:  # The parent is empty if it is another account's.
            account = account_of(session.arn) if session else event.recipient_account_id
            day.sessions.setdefault(parent, {})[child] = account
            day.callers.update(filter(None, [parent.lower()]))
            if event.event_name == "AssumeRole":
                day.role_sessions.setdefault(event.user_identity, set()).add(child)
    elif event.event_name in ("CreateAccessKey", "CreateScopedAccessKey"):
        if response is not None and (created := (response.access_key or response).access_key_id):
            day.created.setdefault(event.user_identity.access_key_id.upper(), set()).add(created)
            if response.access_key is not None:  # An operator's new access key may be another account's.
                day.callers.add(created.lower())
    elif asked is not None and asked.alias_name:
        day.aliases.update(
            _Alias(asked.alias_name.lower(), one.arn) for one in event.resources or () if one.type == KEY
        )
    elif asked is not None:
        day.callers.update(f"user/{name.lower()}" for name in (asked.user_name, asked.new_user_name) if name)
        day.renames.update(_renames(event, USER, asked.user_name, asked.new_user_name))
        day.renames.update(_renames(event, GROUP, asked.group_name, asked.new_group_name))


def _renames(event: Event, kind: str, old: str | None, new: str | None) -> Iterator[_Rename]:
    if old and new and old.lower() != new.lower():
        account = event.recipient_account_id
        unique_id = next((one.unique_id for one in iam_resources(event) if one.type == kind and one.unique_id), "")
        yield _Rename(
            event.event_time, IamResource(kind, old, account, unique_id=unique_id), IamResource(kind, new, account)
        )


def _told(rename: _Rename) -> str:
    return f"{rename.old.name} to {rename.new.name} at {rename.time:%Y-%m-%d %H:%M} UTC"


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - LISTED_MAX:,} more" if len(names) > LISTED_MAX else ""
    return ", ".join(names[:LISTED_MAX]) + more


def _alias_of(query: Query) -> str:
    name = short_name(query.key.lower())
    return name if name.startswith("alias/") else ""


def _access_key_of(query: Query) -> str:
    return query.caller and caller_named(query.caller).access_key_id.upper()


def _user_of(query: Query) -> IamResource | None:
    if not query.caller:
        return None
    caller = caller_named(query.caller)
    names = (name.removeprefix("user/") for name in caller.principals if name.startswith("user/"))
    return next((IamResource(USER, name, caller.account) for name in names), None)


def _renamable_of(query: Query) -> IamResource | None:
    resource = resource_named(query.resource) if query.resource else None
    return resource if resource is not None and resource.type in (USER, GROUP) else None
