"""Extends a search to the sessions, keys and names that its filters stand for.

An access key stands for the sessions that it started too, an alias for its keys, and a user for its other names. The
records that link them can be of any age, so they are collected from the whole trail first.

A session's records name the users, roles, accounts, tokens and certificates that it descends from. Links add the rest:
earlier sessions, another account's unique ids, and the origins of sessions from before region version 5.

Another account's records name only the account that a session came from. So for every kind of caller, each *departure*,
an AssumeRole into another account, is either followed into that account's trail or reported as an omission. If the
caller may have begun in an account that isn't searched, `reach.py` or `untraced.py` reports that.
"""

import math
from collections.abc import Collection, Container, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, datetime, timedelta
from enum import Enum
from typing import Final, NamedTuple

from keycluster.cluster.schema.audit.iam_fields import GROUP, USER
from keycluster.cluster.wire.arn import account_of
from keycluster.trail.reading.certificates import CERTIFICATE, TRUST_ANCHOR
from keycluster.trail.reading.events import KEY, Event, Identity
from keycluster.trail.reading.files import TrailFile
from keycluster.trail.reading.filters import CallerFilter, caller_named, short_name
from keycluster.trail.reading.iam_resources import IamResource, iam_resources, resource_named
from keycluster.trail.reading.query import Query, matching_records
from keycluster.trail.reading.search_warnings import Kind, SearchWarning

_NAMING: Final = Query(
    operation="CreateAlias UpdateAlias DeleteAlias iam:UpdateUser iam:UpdateGroup CreateAccessKey "
    "CreateScopedAccessKey ReplaceRootKey iam:CreateUser",
    succeeded=True,
)
LINK_BYTES: Final = 300
"""The memory that one link takes."""
STARTER_LINKS: Final = 2
"""The identity of a caller that started sessions takes as much memory as this many links."""
LISTED_MAX: Final = 5
"""The number of keys, accounts or renames that a note names."""


class SessionLinks(Enum):
    """The sessions to collect, and the operations that start them. They far outnumber all other links."""

    NONE = ""
    DEPARTURES = "sts:AssumeRole "
    ALL = "sts:AssumeRole sts:GetSessionToken "


class _Departure(NamedTuple):
    session: str
    """The new session's access key id."""
    left: str
    entered: str
    """`left` and `entered` are account ids."""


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
    departures: dict[Identity, set[_Departure]] = field(default_factory=dict)
    """Each departure is listed for its caller, and for all callers in that caller's origin."""
    created: dict[str, set[str]] = field(default_factory=dict)
    """The ids of new access keys, by the id of the access key that created them."""
    callers: set[str] = field(default_factory=set)
    """The access key ids and `user/NAME`s that were created or renamed, or started a session, in lower case."""
    count: int = 0


@dataclass(slots=True)
class ExtendedQuery:
    query: Query
    warnings: list[SearchWarning] = field(default_factory=list)
    session_accounts: set[str] = field(default_factory=set)
    """The accounts in which the caller has started sessions."""
    is_caller_known: bool = False
    """Whether the caller is known to belong to a searched account."""

    def warn(self, kind: Kind, text: str) -> None:
        self.warnings.append(SearchWarning(kind, text))


def follows_names(query: Query) -> bool:
    """Whether the query has an alias, or a resource that can be renamed."""
    return bool(alias_of(query) or _renamable_of(query))


def session_links(query: Query, *, reads_several: bool, has_all_of_key: bool = False) -> SessionLinks:
    """Returns the sessions that a search needs to be complete, or to know that it isn't.

    `reads_several` is whether it reads several accounts' trails together, and `has_all_of_key` whether it reads only
    the trail of its key's owner. That trail has every call with the key, with the origin that the owner may know.
    """
    if not query.caller or query.own_calls_only or caller_named(query.caller).principals == ("root",):
        return SessionLinks.NONE  # A root assumes no roles.
    if not is_found_by_origins(query):
        return SessionLinks.ALL
    if query.custody or has_all_of_key:
        return SessionLinks.NONE
    return SessionLinks.ALL if reads_several else SessionLinks.DEPARTURES


def is_found_by_origins(query: Query) -> bool:
    """Whether the caller is an account, role, token or certificate, and can't be an access key, user or session."""
    names = caller_named(query.caller).principals
    return not any(name.startswith(("user/", "assumed-role/")) and not name.endswith("/") for name in names)


def may_begin_elsewhere(query: Query, accounts: Collection[str]) -> bool:
    """Whether the caller's chains may begin outside `accounts`, even if their trails know the caller.

    An identity token or a certificate can log in to any account. A user, role or access key has one account, as
    `reach.py` verifies.
    """
    caller = caller_named(query.caller)
    return is_subject(caller) if caller.principals else caller.account not in accounts


def is_subject(caller: CallerFilter) -> bool:
    """Whether the filter selects only tokens or certificates. They belong to no account, so a person's ARN doesn't."""
    prefixes = "web-identity/", CERTIFICATE, TRUST_ANCHOR
    is_credential = bool(caller.principals) and all(name.startswith(prefixes) for name in caller.principals)
    return is_credential or bool(caller.person and not caller.account)


class Links:
    """The links in the files that were added. Beyond `bytes_max`, the oldest days' links are dropped."""

    def __init__(self, bytes_max: float = math.inf, *, sessions: SessionLinks = SessionLinks.ALL) -> None:
        self._sessions = sessions
        self.query = replace(_NAMING, operation=sessions.value + _NAMING.operation)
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
            starters = len(day.role_sessions) + len(day.departures)
            count = _add_departure(day, record.event)
            if self._sessions is SessionLinks.ALL or record.event.event_name != "AssumeRole":
                _add_links(day, record.event)
                count += 1
            count += STARTER_LINKS * (len(day.role_sessions) + len(day.departures) - starters)
            day.count += count
            self.size += LINK_BYTES * count
        while self.size > self._bytes_max:
            oldest = min(self._days)
            self.size -= LINK_BYTES * self._days.pop(oldest).count
            self.since = oldest + timedelta(days=1)

    def extend(
        self, query: Query, *, accounts: Collection[str], alias_key: str = "", others: Container[str] = ()
    ) -> ExtendedQuery:
        """Extends a query for a search of the trails of `accounts`. The `others` are searched without these links.

        `alias_key` is the ARN of the alias's key, if it is known.
        """
        found = ExtendedQuery(query)
        if alias_of(query):
            self._add_keys(found, alias_key)
        if not query.own_calls_only and (user := _user_of(query)):
            found.query = replace(found.query, caller_ids=self._renamed(found, user, "calls"))
        if query.caller and not query.own_calls_only:
            self._add_sessions(found, accounts, others)
        if query.caller:
            found.is_caller_known = self._knows(caller_named(query.caller), accounts)
        if resource := _renamable_of(query):
            found.query = replace(found.query, resource_ids=self._renamed(found, resource, "changes"))
        if self.since > date.min:
            found.warn(
                Kind.OMISSION,
                f"Sessions, alias changes and renames before {self.since} aren't followed: the trail has too many. "
                "An operator can search its files.",
            )
        return found

    def _knows(self, caller: CallerFilter, accounts: Collection[str]) -> bool:
        names, key = {caller.identifier, *caller.principals}, caller.access_key_id.upper()
        return any(
            not names.isdisjoint(day.callers) or any(started.get(key) in accounts for started in day.sessions.values())
            for day in self._days.values()
        )

    def _add_keys(self, found: ExtendedQuery, alias_key: str) -> None:
        text, name = found.query.key, alias_of(found.query)
        start = text.lower().removesuffix(name)  # Of an ARN: up to the account.
        linked = (one.key_arn for day in self._days.values() for one in day.aliases if one.name == name)
        keys = frozenset(arn for arn in (*linked, alias_key) if arn and arn.startswith(start))
        found.query, ids = replace(found.query, keys=keys), _listed(sorted(map(short_name, keys)))
        if not keys:
            found.warn(
                Kind.DOUBT,
                f"Only calls that named {text} are included, and a Decrypt needn't. No record shows its key: it may "
                "be mistyped, another account's, or older than the trail. Search for the key's id.",
            )
        elif len(keys) == 1:
            found.warn(Kind.NOTE, f"{text} stands for the key {ids}.")
        else:
            found.warn(Kind.NOTE, f"{text} has pointed to {len(keys):,} keys, and stands for all of them: {ids}.")

    def _add_sessions(self, found: ExtendedQuery, accounts: Collection[str], others: Container[str]) -> None:
        caller, access_key_id = caller_named(found.query.caller), _access_key_of(found.query)

        def is_caller(who: Identity) -> bool:
            return caller.matches(who) or who.unique_id in found.query.caller_ids

        # An account's sessions needn't be listed where their origin names it: at home, and one departure away.
        started = {
            session: day.sessions[who.access_key_id.upper()][session]
            for day in (self._days.values() if caller.principals else ())
            for who, its_sessions in day.role_sessions.items()
            if is_caller(who)
            for session in its_sessions
        }
        departures = (some for day in self._days.values() for who, some in day.departures.items() if is_caller(who))
        for session, left, entered in set[_Departure]().union(*departures):
            found.session_accounts.add(entered)
            is_named = not caller.principals and caller.account in (left, entered)
            if not (is_named and (entered in accounts or entered in others)):
                started[session] = entered
        sessions = self._with_chained(started | ({access_key_id: ""} if access_key_id else {}))
        if access_key_id:
            self._name_created_keys(found, sessions)
            del sessions[access_key_id]
        found.session_accounts.update(sessions.values())
        elsewhere = {session: account for session, account in sessions.items() if account not in accounts}
        found.query = replace(found.query, sessions=frozenset(sessions.keys() - elsewhere.keys()))
        if included := len(found.query.sessions):
            found.warn(
                Kind.NOTE, f"Sessions that this caller started, directly or in a chain, are included: {included:,}."
            )
        if elsewhere:
            found.warn(
                Kind.OMISSION,
                f"Sessions that this caller started in other accounts may be missing: {len(elsewhere):,}. Their calls, "
                f"and the sessions that they started, are in the trail of {_listed(sorted({*elsewhere.values()}))}. "
                f"Search there for their access keys: {_listed(sorted(elsewhere))}.",
            )

    def _name_created_keys(self, found: ExtendedQuery, creators: Collection[str]) -> None:
        created = (keys for day in self._days.values() for by, keys in day.created.items() if by in creators)
        if ids := sorted(set[str]().union(*created)):
            rest = " The operation Create*AccessKey finds them all." if len(ids) > LISTED_MAX else ""
            found.warn(
                Kind.NOTE,
                f"This caller or its sessions created access keys, whose calls need a search of their own: "
                f"{_listed(ids)}.{rest}",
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
            found.warn(Kind.NOTE, f"Renamed: {_listed(followed)}. The {noun} under all names are included.")
        if lost := [_told(one) for one in mine if not one.old.unique_id]:
            found.warn(Kind.OMISSION, f"Renamed: {_listed(lost)}. The {noun} under the other name are missing.")
        return frozenset(one.old.unique_id for one in mine) - {""}


def _add_departure(day: _Day, event: Event) -> int:
    """Notes the record if it is of a departure. Returns the number of links that this took."""
    response, left = event.response_elements, event.recipient_account_id
    if response is None or response.credentials is None or response.assumed_role_user is None:
        return 0
    if (entered := account_of(response.assumed_role_user.arn)) == left:
        return 0
    callers = (event.user_identity, *event.chain.session_origin)
    for who in callers:
        day.departures.setdefault(who, set()).add(_Departure(response.credentials.access_key_id, left, entered))
    return len(callers)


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
    elif event.event_name in ("CreateAccessKey", "CreateScopedAccessKey", "ReplaceRootKey"):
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


def alias_of(query: Query) -> str:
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
