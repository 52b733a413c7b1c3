"""Extends a search to all that its filters stand for, and reports what it can't reach.

An access key stands for the sessions that it started too, an alias for its keys, and a user for its other names. The
records that link them can be of any age, so they are collected from the whole trail first.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, datetime, timedelta
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.resources import owner_of
from keycluster.cluster.schema.audit.iam_fields import ACCESS_KEY, GROUP, USER
from keycluster.node.audit_tools.reading.events import KEY, Event, Identity
from keycluster.node.audit_tools.reading.files import Reporter, TrailFile, read_parts
from keycluster.node.audit_tools.reading.filters import CallerFilter, caller_named, short_name
from keycluster.node.audit_tools.reading.iam_resources import IamResource, iam_resources, resource_named
from keycluster.node.audit_tools.reading.query import Query, matching_records

LINKING: Final = Query(
    operation="sts:AssumeRole sts:GetSessionToken CreateAlias UpdateAlias DeleteAlias iam:UpdateUser iam:UpdateGroup "
    "iam:CreateAccessKey iam:CreateUser",
    succeeded=True,
)
LINK_BYTES: Final = 300
"""The memory that one link takes."""
LISTED_MAX: Final = 5
"""The number of keys, accounts or renames that a note names."""
UNKNOWN_CALLER_TEXT: Final = (
    "No searched account is known to have this caller. If it is another account's, its calls are missing, because "
    "their records here have no name or access key. Search for that account's id."
)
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
    """The access key ids of the role sessions that each user started."""
    callers: set[str] = field(default_factory=set)
    """The access key ids and `user/NAME`s that were created or renamed, or started a session, in lower case."""
    count: int = 0


@dataclass(slots=True)
class ExtendedQuery:
    query: Query
    notes: list[str] = field(default_factory=list)
    omissions: list[str] = field(default_factory=list)
    """`notes` and `omissions` are those of `LookupEventsResponse`."""

    is_caller_known: bool = False
    """Whether the caller is known to belong to a searched account."""

    def check_reach(self, *, accounts: Collection[str], regions: Collection[str]) -> None:
        """Reports a caller, resource or key whose records are in a trail that isn't searched, or don't name it."""
        caller = caller_named(self.query.caller) if self.query.caller else CallerFilter()
        if caller.principals and caller.account and caller.account not in accounts:
            self.omissions.append(
                f"Calls by this principal are missing: only the trail of account {caller.account} has its name. Search "
                "for that account's id, or for the principal's unique id."
            )
        is_named = any(name.startswith(("user/", "assumed-role/")) for name in caller.principals)
        if is_named and not caller.account and not self.is_caller_known:
            self.omissions.append(UNKNOWN_CALLER_TEXT)
        if caller.access_key_id.startswith(("akia", "asia")):
            self.notes.append(INACTIVE_KEY_TEXT)
        if self.query.resource and resource_named(self.query.resource).type in (USER, ACCESS_KEY):
            self.notes.append(OPERATORS_TEXT)
        region = "".join(self.query.key.lower().split(":")[3:4]) if self.query.key.startswith("arn:") else ""
        if region and region not in regions:
            self.omissions.append(f"Calls with this key are missing: they are in the trail of region {region}.")
        elif len(regions) == 1 and any(
            short_name(key).startswith("mrk-") for key in (self.query.key, *self.query.keys)
        ):
            self.notes.append("This is a multi-Region key. Calls with its related keys are in their regions' trails.")


def needs_links(query: Query, *, own_calls_only: bool) -> bool:
    has_caller = not own_calls_only and bool(_access_key_of(query) or _user_of(query))
    return has_caller or bool(_alias_of(query) or _renamable_of(query))


class Links:
    """The links in the files that were added. Beyond `bytes_max`, those of the oldest days are dropped."""

    def __init__(self, bytes_max: float = math.inf) -> None:
        self.size = 0
        self.since = date.min
        """The first day whose links are kept."""
        self._bytes_max = bytes_max
        self._days: dict[date, _Day] = {}

    def read(self, files: Sequence[TrailFile], reporter: Reporter) -> None:
        for _ in read_parts(files, self.add, reporter):
            pass

    def add(self, file: TrailFile, content: bytes) -> None:
        """Adds the links in a file's JSON, or in one of its parts. Raises `DamagedFile`."""
        if file.newest.date() < self.since:
            return
        for record in matching_records(LINKING, file, content):
            day = self._days.setdefault(file.newest.date(), _Day())
            _add_links(day, record.event)
            day.count += 1
            self.size += LINK_BYTES
        while self.size > self._bytes_max:
            oldest = min(self._days)
            self.size -= LINK_BYTES * self._days.pop(oldest).count
            self.since = oldest + timedelta(days=1)

    def extend(
        self, query: Query, *, accounts: Collection[str], own_calls_only: bool, alias_key: str = ""
    ) -> ExtendedQuery:
        """`accounts` are those whose files are searched. `alias_key` is the ARN of the alias's key, if it is known."""
        found = ExtendedQuery(query)
        if _alias_of(query):
            self._add_keys(found, alias_key)
        if not own_calls_only and (access_key_id := _access_key_of(query)):
            self._add_sessions(found, access_key_id, accounts)
        if not own_calls_only and (user := _user_of(query)):
            found.query = replace(found.query, caller_ids=self._renamed(found, user, "calls"))
            self._report_role_sessions(found)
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

    def _report_role_sessions(self, found: ExtendedQuery) -> None:
        caller, sessions, keys = caller_named(found.query.caller), set[str](), set[str]()
        for day in self._days.values():
            for who, started in day.role_sessions.items():
                if caller.matches(who) or who.unique_id in found.query.caller_ids:
                    sessions |= started
                    keys.add(who.access_key_id)
        if missing := len(sessions - found.query.sessions):
            found.omissions.append(
                f"Calls in the role sessions that this user started are missing: {missing:,} sessions, at any time. "
                f"Search for the access keys that started them: {_listed(sorted(keys))}."
            )

    def _add_keys(self, found: ExtendedQuery, alias_key: str) -> None:
        text, name = found.query.key, _alias_of(found.query)
        start = text.lower().removesuffix(name)  # Of an ARN: up to the account.
        linked = (one.key_arn for day in self._days.values() for one in day.aliases if one.name == name)
        keys = frozenset(arn for arn in (*linked, alias_key) if arn and arn.startswith(start))
        found.query, ids = replace(found.query, keys=keys), _listed(sorted(map(short_name, keys)))
        if not keys:
            found.omissions.append(
                f"Only calls that named {text} are included, and a Decrypt needn't. No record shows its key: it may "
                "be mistyped, another account's, or older than the trail. Search for the key's id."
            )
        elif len(keys) == 1:
            found.notes.append(f"All calls with the key of {text} are included: {ids}.")
        else:
            found.notes.append(f"{text} has pointed to {len(keys):,} keys. All calls with them are included: {ids}.")

    def _add_sessions(self, found: ExtendedQuery, access_key_id: str, accounts: Collection[str]) -> None:
        sessions = self._sessions_of(access_key_id)
        found.query = replace(found.query, sessions=frozenset(sessions))
        elsewhere = Counter(account for account in sessions.values() if account not in accounts)
        if included := len(sessions) - elsewhere.total():
            found.notes.append(
                f"Sessions that this access key started, directly or in a chain, are included: {included:,}."
            )
        if elsewhere:
            found.omissions.append(
                f"Sessions that this access key started in other accounts are missing: {elsewhere.total():,}. Their "
                f"calls, and the sessions that they started, are in the trail of {_listed(sorted(elsewhere))}."
            )

    def _sessions_of(self, access_key_id: str) -> dict[str, str]:
        """Returns the account of each session in a chain from the access key, by the session's access key id."""
        found, count = {access_key_id: ""}, 0
        while count < len(found):  # After a correction of the time, a session may be dated before its parent.
            count = len(found)
            for _, day in sorted(self._days.items()):
                waiting = list(day.sessions.keys() & found.keys())
                while waiting:
                    children = day.sessions.get(waiting.pop(), {})
                    waiting += children.keys() - found.keys()
                    found |= children
        del found[access_key_id]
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
        if parent and child:
            account = owner_of(session.arn) if session else event.recipient_account_id
            day.sessions.setdefault(parent, {})[child] = account
            day.callers.add(parent.lower())
            if event.user_identity.type == "IAMUser" and event.event_name == "AssumeRole":
                day.role_sessions.setdefault(event.user_identity, set()).add(child)
    elif event.event_name == "CreateAccessKey":
        day.callers.update(one.name.lower() for one in iam_resources(event) if one.type == ACCESS_KEY)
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
