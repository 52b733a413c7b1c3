"""Lists every principal that might have access to a resource, in an order that a pagination marker can resume.

The order is: the account's root, the sessions and other accounts' principals that the policies name, the account's
users, its roles, and the remaining grantees. Of another account's users and roles, only names are read.
"""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keycluster.cluster.authorisation.principal_names import current_arn
from keycluster.cluster.authorisation.principal_policies import IdentityPolicies, load_identity_policies
from keycluster.cluster.authorisation.principals import Subject, compile_subject, principal_for
from keycluster.cluster.authorisation.sharing import EVERYBODY
from keycluster.cluster.policies import Document, PolicyKind, Principal, as_service, root, session, user, web_identity
from keycluster.cluster.policies.budget import IN_THREAD
from keycluster.cluster.policies.principals import certificate_holder
from keycluster.cluster.policies.trust import named_anchors
from keycluster.cluster.schema.iam.groups import groups_of_user
from keycluster.cluster.schema.iam.identities import (
    IdentityKind,
    PolicyRecord,
    RoleRecord,
    UserRecord,
    load_identity,
    load_role,
    load_user,
    role_arn,
    roles_of,
    session_arn,
    user_arn,
    users_of,
)
from keycluster.cluster.schema.iam.services import load_service, name_in
from keycluster.cluster.schema.keys.grants import grant_id_in, load_grant
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.arn import account_of

UNKNOWN_ACCOUNT: Final = "unknown"
"""The account of the entry for everybody, and of a service whose account isn't known."""
ANY_SESSION: Final = "*"
"""The name of the session that stands for a role. It is no valid name, so no statement or grant names it."""
_BATCH: Final = 16
_NO_POLICIES: Final = IdentityPolicies()
_ACCOUNT: Final = re.compile(r'(?:"|:iam::|:sts::)([0-9]{12})[":]')


@dataclass(frozen=True, slots=True)
class Candidate:
    """A principal whose access is analysed."""

    arn: str
    type: str
    """See `PrincipalAccess.type`."""
    principal: Principal
    policies: IdentityPolicies = _NO_POLICIES
    """Empty for another account's principal."""
    groups: tuple[tuple[str, str], ...] = ()
    """The ARN of each managed policy that a user has only through a group, with the group's name."""

    @property
    def records(self) -> tuple[PolicyRecord, ...]:
        """The texts of the compiled subject's policies, followed by the boundary's."""
        return (*self.policies.inline, *self.policies.shared, *filter(None, [self.policies.boundary]))

    def compile(self) -> Subject:
        return compile_subject(self.principal, self.policies, budget=IN_THREAD)


@dataclass(frozen=True, slots=True)
class Entry:
    """A place in the list. Its policies are read only if it is selected (`Candidates.load`)."""

    position: str
    arn: str
    """Empty if this place has no principal, a deleted one, or one that is listed elsewhere."""
    identity: str


class Candidates:
    """The principals that might have access to some of an account's resources."""

    def __init__(
        self,
        state: StateReader,
        partition: str,
        account: AccountId,
        named: dict[str, str],
        *,
        key_id: KeyId | None = None,
        only_named: bool = False,
    ) -> None:
        """`named` comes from `named_in`. `key_id` adds the key's grantees. `only_named` leaves out all others."""
        self._state, self._partition, self._only_named = state, partition, only_named
        self.account, self.key_id = account, key_id
        self._named = {
            identity: arn
            for identity, arn in named.items()
            if identity != account and (only_named or ":" in identity or account_of(arn) != account)
        }

    def entries(self, start: str = "") -> Iterator[Entry]:
        """Yields the entries after the position `start`. The first character of a position is its section."""
        section, after = start[:1], start[1:]
        if self._only_named:
            yield from self._by_policy(after)
            return
        if not section:
            yield Entry("0", root(self.account, self._partition).arn, self.account)
        for own, entries in (("1", self._by_policy), ("2", self._users), ("3", self._roles), ("4", self._grantees)):
            if own >= section:
                yield from entries(after if own == section else "")

    def _by_policy(self, after: str) -> Iterator[Entry]:
        for identity in sorted(self._named):
            if identity > after:
                yield Entry(f"1{identity}", self._current(self._named[identity], identity), identity)

    def _users(self, after: str) -> Iterator[Entry]:
        while batch := list(users_of(self._state, self.account, after=after, limit=_BATCH)):
            yield from (Entry(f"2{one.name}", user_arn(self._partition, one), one.unique_id) for one in batch)
            after = batch[-1].name

    def _roles(self, after: str) -> Iterator[Entry]:
        while batch := list(roles_of(self._state, self.account, after=after, limit=_BATCH)):
            yield from (Entry(f"3{one.name}", role_arn(self._partition, one), one.unique_id) for one in batch)
            after = batch[-1].name

    def _grantees(self, after: str) -> Iterator[Entry]:
        """Reads one grant of each grantee, however many it has."""
        state, key_id = self._state, self.key_id
        if key_id is None:
            return
        prefix = key_id.encode()
        last = prefix + bytes.fromhex(after) if after else None
        while rows := state.scan(Table.GRANTEES, prefix=prefix, after=last, limit=_BATCH):
            for row, _ in rows:
                found = state.scan(Table.GRANTEE_GRANTS, prefix=row, limit=1)
                grant = load_grant(state, key_id, grant_id_in(found[0][0])) if found else None
                arn, identity = ("", "") if grant is None else (grant.grantee.name, grant.grantee.identity)
                is_own = account_of(arn) == self.account and ":" not in identity
                # A service is listed as its role. An identity that is an ARN matches nobody (`principal_named`).
                is_new = arn.startswith("arn:") and not is_own and identity != arn and identity not in self._named
                yield Entry(f"4{row[len(prefix) :].hex()}", self._current(arn, identity) if is_new else "", identity)
            last = rows[-1][0]

    def _current(self, written: str, identity: str) -> str:
        return current_arn(self._state, written, identity) or ""

    def load(self, entry: Entry) -> Candidate | None:
        """Returns the entry's principal with its policies, or None if it has been deleted."""
        if ":oidc-provider/" in entry.identity:
            return Candidate(entry.arn, "provider", web_identity(entry.arn))
        if ":trust-anchor/" in entry.identity:
            return Candidate(entry.arn, "anchor", certificate_holder(entry.arn))
        if not entry.arn.startswith("arn:") and entry.arn != EVERYBODY:
            return self._service(entry.arn)
        if account_of(entry.arn) == self.account:
            return self._own(entry.identity)
        return foreign_candidate(entry.arn, entry.identity, self._partition)

    def caller(self, account: str, principal_id: str) -> Candidate | None:
        """Returns the principal that an audit record names, or None if it has been deleted."""
        if account == self.account:
            return self._own(principal_id)
        if principal_id == account:
            return foreign_candidate(root(account, self._partition).arn, account, self._partition)
        unique_id, _, name = principal_id.partition(":")
        known = self._named.get(unique_id, "")
        is_role = name or unique_id.startswith(IdentityKind.ROLE.value)
        unknown = f"arn:{self._partition}:iam::{account}:{'role' if is_role else 'user'}/{unique_id}"
        return foreign_candidate(known if account_of(known) == account else unknown, principal_id, self._partition)

    def _own(self, identity: str) -> Candidate | None:
        state, account, partition = self._state, self.account, self._partition
        if identity == account:
            principal = root(account, partition)
            return Candidate(principal.arn, "root", principal)
        unique_id, _, name = identity.partition(":")
        known = load_identity(state, unique_id)
        if known is None or known.account != account:
            return None
        owner: UserRecord | RoleRecord | None
        owner = (load_user if unique_id.startswith(IdentityKind.USER.value) else load_role)(state, account, known.name)
        if owner is None:
            return None
        principal = principal_for(owner, partition, name or ANY_SESSION)
        groups: tuple[tuple[str, str], ...] = ()
        if isinstance(owner, UserRecord):
            arn, kind = principal.arn, "user"
            attached = ((policy, group.name) for group in groups_of_user(state, owner) for policy in group.attached)
            groups = tuple(pair for pair in attached if pair[0] not in owner.attached)
        elif name:
            arn, kind = session_arn(partition, owner, name), "session"
        else:
            arn, kind = principal.identity_arn, "service" if principal.service else "role"
        return Candidate(arn, kind, principal, load_identity_policies(state, owner), groups)

    def _service(self, name: str) -> Candidate | None:
        """Returns the principals of a service's own account, or None if no such service is registered."""
        service = load_service(self._state, name_in(name))
        if service is None:
            return None
        principal = as_service(root(service.account, self._partition), name)
        return Candidate(name, "service principal", principal)


def foreign_candidate(arn: str, identity: str, partition: str) -> Candidate:
    """Returns another account's principal. `identity` has the form of `Principal.itself`."""
    if identity == EVERYBODY:
        return Candidate(EVERYBODY, "anyone", root(UNKNOWN_ACCOUNT, partition))
    account, (unique_id, _, name) = account_of(arn), identity.partition(":")
    if identity == account:
        return Candidate(arn, "account", root(account, partition))
    if ":user/" in arn:
        return Candidate(arn, "external", user(arn, unique_id))
    role = arn if ":iam:" in arn else f"arn:{partition}:iam::{account}:role/{arn.split('/')[1]}"
    principal = replace(session(role, unique_id, name or ANY_SESSION), arn=arn)
    return Candidate(arn, "external", principal)


def named_in(text: str, document: Document, unique_ids: Sequence[tuple[str, str]], partition: str) -> dict[str, str]:
    """Maps each principal that a policy names, in the form of `Principal.itself`, to its ARN.

    If the policy allows `*`, account numbers in conditions count too, so that `*` can stand for all other accounts.
    """
    ids, named = dict(unique_ids), {}
    accounts = {account for statement in document.statements for account in statement.named.accounts}
    for identity in document.names:
        if identity.arn in ids:
            named[ids[identity.arn] + (f":{identity.session}" if identity.session else "")] = identity.arn
        accounts.add(identity.account)
    if document.kind is PolicyKind.TRUST:  # For a key, a service appears as its role.
        for statement in document.statements:
            named |= {name: name for name in (*statement.named.providers, *statement.named.services)}
        named |= {arn: arn for arn in named_anchors(document)}
    if any(statement.named.everybody and not statement.is_deny for statement in document.statements):
        named[EVERYBODY] = EVERYBODY
        accounts.update(_ACCOUNT.findall(json.dumps(json.loads(text, parse_int=str, parse_float=str))))
    return named | {account: f"arn:{partition}:iam::{account}:root" for account in accounts}
