"""Resolves the name that selects principals in a report on access.

An empty selection reads as "has no access". So a name that stands for no known principal is rejected.

Some names need a permission: a group needs `iam:GetGroup`, a user's access key id `iam:GetAccessKeyLastUsed`, and a
unique id `iam:ListUsers` or `iam:ListRoles`.
"""

import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from keycluster.client.key_client import RegionOperations
from keycluster.cluster.wire.arn import account_of, resource_of
from keycluster.cluster.wire.errors import AccessDeniedException, NoSuchEntityException, ValidationException
from keycluster.reports.live_sessions import WEB_IDENTITY, LiveSessions

NAMED_MAX: Final = 5
_ACCESS_KEY: Final = re.compile(r"AKIA[A-Z0-9]{12,124}")
_UNIQUE_ID: Final = re.compile(r"(?:AIDA|AROA)[A-Z0-9]{17}")
_ACCOUNT: Final = re.compile(r"(?:arn:[^:]+:(?:iam|sts)::)?([0-9]{12})(?::.*)?")
_GROUP: Final = re.compile(r"((?:arn:.*:)?group/(?:.*/)?)?([\w+=,.@-]{1,128})", re.ASCII)
_KINDS_TEXT: Final = (
    "Give a user, role, group or session of this account, the access key id of one of its users or live sessions, "
    f"another account's number or ARN, or {WEB_IDENTITY}SUBJECT for an identity token."
)


@dataclass(slots=True)
class Selection:
    """The entries of a report that a name stands for."""

    entries: set[str] = field(default_factory=set)
    meanings: list[str] = field(default_factory=list)
    """Each way in which the name was understood."""
    left_out: list[str] = field(default_factory=list)


async def resolve_principal(
    client: RegionOperations,
    name: str,
    entries: Collection[str],
    sessions: LiveSessions,
    *,
    trust_conditions: Iterable[str] = (),
) -> Selection:
    """Selects the entries for every meaning of `name`. Raises ValidationException if it has none.

    `entries` must include all of the account's users and roles, even those without access. `trust_conditions` are the
    conditions under which tokens have access, in which a subject may appear.
    """
    name, selection = name.strip(), Selection()

    def select(meaning: str, arns: Iterable[str]) -> None:
        identities = set(map(_identity, arns))
        selection.meanings.append(meaning)
        selection.entries.update(entry for entry in entries if _identity(entry) in identities)

    # Another account decides which of its principals get its access, so any of its entries may apply.
    if (account := _ACCOUNT.fullmatch(name)) and account[1] != sessions.account:
        its_entries = {entry for entry in entries if account_of(entry) == account[1]}
        return Selection({*its_entries, "*"}, [f"account {account[1]}, whose own policies can't be read"])

    # Collect every meaning: stopping at a user would hide the access of a session with the same name. "*" matches every
    # name, so it must not make a mistyped one count as known.
    matching = list(filter(selector(name, own_account=sessions.account), entries))
    if named := [entry for entry in matching if entry != "*" or name == "*"]:
        select(_listed(named), named)
    if live := [
        each for each in sessions.all if name.lower() in (each.access_key_id.lower(), each.session_name.lower())
    ]:
        arns = sorted(set(map(sessions.arn_of, live)))
        select(f"the session of {_listed(arns)}", arns)
    if (holders := _token_holders(name, entries, sessions, trust_conditions)) is not None:
        select("a token's subject, which has a provider's access only if it meets the conditions", holders)

    # The remaining meanings need IAM permissions. Without those, the report says what it couldn't check.
    try:
        if users := await _users(client, name, f"arn:{sessions.partition}:iam::{sessions.account}:user/"):
            select(*users)
    except AccessDeniedException:
        selection.left_out.append(
            f"whether {name!r} is a group or an access key: that needs iam:GetGroup or iam:GetAccessKeyLastUsed"
        )
    try:
        if _UNIQUE_ID.fullmatch(name) and (owners := await _with_unique_id(client, name)):
            select(f"the unique id of {_listed(owners)}", owners)
    except AccessDeniedException:
        selection.left_out.append(f"whether {name!r} is a unique id: that needs iam:ListUsers or iam:ListRoles")

    if not selection.meanings:
        unchecked = "".join(f" Not checked: {text}." for text in (*selection.left_out, *sessions.left_out))
        raise ValidationException(f"{name!r} names no known principal. {_KINDS_TEXT}{unchecked}")
    # The sessions of another account's roles can't be listed, and this principal may hold one.
    if others := sorted({account_of(each) for each in entries if ":user/" not in each} - {"", sessions.account}):
        selection.left_out.append(
            f"whether {name!r} also names a principal of account {_listed(others)}, or has a session of a role there. "
            "Only that account can tell; give its number to see its access"
        )
    # Public access is every principal's access.
    selection.entries.add("*")
    return selection


def _token_holders(
    name: str, entries: Collection[str], sessions: LiveSessions, trust_conditions: Iterable[str]
) -> list[str] | None:
    """Returns the principals that may stand for the token subject `name`, or None if it isn't a subject."""
    subject = name.removeprefix(WEB_IDENTITY)
    starters = ((sessions.starter(each), each) for each in sessions.all)
    started = [
        each for starter, each in starters if starter.type == "token" and starter.principal.endswith(f":{subject}")
    ]
    # No list of subjects exists. A name is one if it has a session, has the prefix, or is in a trust policy.
    if not (started or subject != name or any(f'"{subject}"' in text for text in trust_conditions)):
        return None

    # A subject that has no session may be mistyped, so then all holders of tokens are shown.
    tokens = (entry for entry in entries if entry.startswith(WEB_IDENTITY) and (subject in entry or not started))
    providers = (entry for entry in entries if ":oidc-provider/" in entry)
    # Its roles too: a session that it has chained through another account names only those.
    return [*tokens, *providers, *map(sessions.arn_of, started)]


async def _users(client: RegionOperations, name: str, user_prefix: str) -> tuple[str, list[str]] | None:
    """Returns a description and the ARNs of an access key's user, or of a group's members."""
    try:
        if _ACCESS_KEY.fullmatch(name):
            user = (await client.iam.get_access_key_last_used(access_key_id=name)).user_name
            return f"an access key of user/{user}", [f"{user_prefix}{user}"]
        if group := _GROUP.fullmatch(name):
            pages = client.paginate(client.iam.get_group, group_name=group[2])
            arns = [user.arn async for page in pages for user in page.users]
            return f"the members of group/{group[2]} ({_listed(arns) or 'none'})", arns
    except NoSuchEntityException:
        pass
    return None


async def _with_unique_id(client: RegionOperations, unique_id: str) -> list[str]:
    """Returns the ARN of the account's user or role that audit records name by this `principalId`, if there is one."""
    if unique_id.startswith("AIDA"):
        users = client.paginate(client.iam.list_users)
        return [user.arn async for page in users for user in page.users if user.user_id == unique_id]
    roles = client.paginate(client.iam.list_roles)
    return [role.arn async for page in roles for role in page.roles if role.role_id == unique_id]


def selector(text: str, *, own_account: str) -> Callable[[str], bool]:
    """Returns a test for the entries whose ARN contains `text`, and for those that may stand for such a principal."""
    text = text.lower()
    account, *identity = _identity(text)

    def is_selected(entry: str) -> bool:
        its_account, *its_identity = _identity(entry)
        is_same = account in ("", its_account) and identity == its_identity
        # Another account's principal may be able to assume any of that account's roles.
        is_its_account = its_account not in ("", own_account) and its_account in text and its_identity[0] != "user"
        return text in entry.lower() or entry == "*" or is_same or is_its_account

    return is_selected


def _identity(name: str) -> tuple[str, str, str]:
    """Returns the account, kind and name in an ARN or its last part. A session counts as its role."""
    name = name.lower()
    account, resource = account_of(name), resource_of(name)
    kind, _, path = resource.partition("/")
    if kind == "assumed-role":
        return account, "role", path.partition("/")[0]
    return account, kind, path.rpartition("/")[2] if kind in ("user", "role") else path


def _listed(arns: list[str]) -> str:
    more = len(arns) - NAMED_MAX
    return ", ".join(arns[:NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")
