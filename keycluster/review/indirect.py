"""Adds up the permissions of all roles that a principal can assume."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from keycluster.cluster.policies.principals import EVERYBODY
from keycluster.cluster.wire.access import DENIED, AccessDecision
from keycluster.reports.role_chains import LOGINS, OUTSIDE, Entry, RoleChains
from keycluster.review.permissions import Permissions
from keycluster.review.principals import Parties

_STRANGERS = Entry(EVERYBODY, "anyone")


class IndirectAccess(NamedTuple):
    permissions: Permissions
    roles: tuple[str, ...]
    """The ARNs of the reachable roles that have access. Another account's entry stands for its roles."""
    conditional_roles: tuple[str, ...]
    """Those of `roles` to which every chain has a condition, or a trust policy of another account."""


class IndirectPermissions:
    """The permissions that each party has through roles."""

    def __init__(
        self, parties: Parties, trusts: Mapping[str, Mapping[str, AccessDecision]], direct: Mapping[str, Permissions]
    ) -> None:
        """`trusts` has the decisions for the identities that can assume each role, by the role's ARN."""
        self._parties, self._direct = parties, direct
        self._entries = {identity: Entry(party.arn, party.type) for identity, party in parties.by_identity.items()}
        self._known: dict[tuple[frozenset[str], frozenset[str]], IndirectAccess] = {}
        self._reached: defaultdict[Entry, dict[str, bool]] = defaultdict(dict)
        """The identities with access that each principal can become, and whether it can do so unconditionally."""
        chains = self._chains(trusts)
        for identity in (identity for identity, permissions in direct.items() if permissions.keys):
            for caller, step in chains.leading_to([self._entries[identity]]).items():
                self._reached[caller][identity] = step.is_certain

    def _chains(self, trusts: Mapping[str, Mapping[str, AccessDecision]]) -> RoleChains:
        chains = RoleChains()
        for role_arn, decisions in trusts.items():
            for caller, decision in decisions.items():
                chains.add_trust(role_arn, self._entries[caller], decision)
        if any(entry.type in OUTSIDE - LOGINS for entry in self._entries.values()):
            for identity, party in self._parties.by_identity.items():
                if party.type not in OUTSIDE and (decision := self._parties.leaving(party)).access != DENIED:
                    chains.add_leaving(self._entries[identity], decision)
        return chains

    def of(self, identity: str) -> IndirectAccess:
        party, entries = self._parties.by_identity[identity], [self._entries[identity]]
        if party.type in ("external", "account", "anyone"):  # A trust policy may name only its account, or `*`.
            account = self._entries.get(party.subject.principal.account, _STRANGERS)
            entries += [account, _STRANGERS, _STRANGERS._replace(is_limited=True)]
        return self._access(entries, besides=identity)

    def of_strangers(self) -> Permissions:
        """Returns the permissions that any account can get through a role that trusts `*`, including by role chaining.

        A role doesn't count if its trust policy's conditions admit only particular organisations, users or roles.
        """
        return self._access([_STRANGERS], besides=EVERYBODY).permissions

    def _access(self, entries: Iterable[Entry], *, besides: str) -> IndirectAccess:
        reached = [each for entry in entries for each in self._reached[entry].items() if each[0] != besides]
        possible = frozenset(role for role, _ in reached)
        certain = frozenset(role for role, is_certain in reached if is_certain)
        if (possible, certain) not in self._known:
            permissions = Permissions()
            for role in possible:
                permissions.add(self._direct[role], is_certain=role in certain)
            arns = sorted(self._entries[role].principal for role in possible)
            sure = {self._entries[role].principal for role in certain}
            conditional = tuple(arn for arn in arns if arn not in sure)
            self._known[possible, certain] = IndirectAccess(permissions, tuple(arns), conditional)
        return self._known[possible, certain]
