"""Adds up the permissions of all roles that a principal can assume, in chains of any length."""

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from keycluster.client.access_paths import OUTSIDE
from keycluster.cluster.policies.principals import EVERYBODY
from keycluster.cluster.wire.access import ALLOWED, AccessDecision
from keycluster.review.permissions import Permissions
from keycluster.review.principals import Parties


class IndirectAccess(NamedTuple):
    permissions: Permissions
    roles: tuple[str, ...]
    """The ARNs of the reachable roles that have access. Another account's entry stands for its roles."""


class RoleChains:
    def __init__(
        self, parties: Parties, trusts: Mapping[str, Mapping[str, AccessDecision]], direct: Mapping[str, Permissions]
    ) -> None:
        """`trusts` has the decisions for the identities that can assume each role, by the role's unique id."""
        self._parties, self._direct = parties, direct
        self._has_access = {identity for identity, permissions in direct.items() if permissions.keys}
        self._possible: defaultdict[str, set[str]] = defaultdict(set)
        self._certain: defaultdict[str, set[str]] = defaultdict(set)
        self._known: dict[tuple[frozenset[str], frozenset[str]], IndirectAccess] = {}
        outside = set()
        for identity, party in parties.by_identity.items():
            if party.type in OUTSIDE and party.type != "provider" and ":user/" not in party.arn:
                outside.add(identity)
            elif party.type not in OUTSIDE:  # Whoever can assume a role can choose the name of a session.
                for caller, decision in trusts.get(identity.partition(":")[0], {}).items():
                    self._possible[caller].add(identity)
                    if decision.access == ALLOWED:
                        self._certain[caller].add(identity)
        for identity, party in parties.by_identity.items():
            if party.type in ("external", "account"):  # A trust policy may name it only by its account, or as `*`.
                for wider in {party.subject.principal.account, EVERYBODY} - {identity}:
                    self._possible[identity] |= self._possible.get(wider, set())
            if outside and party.type not in OUTSIDE and parties.may_leave(party):
                self._possible[identity] |= outside

    def of(self, identity: str) -> IndirectAccess:
        possible, certain = (self._reach(edges, identity) for edges in (self._possible, self._certain))
        if (possible, certain) not in self._known:
            permissions = Permissions()
            for role in possible:
                permissions.add(self._direct[role], is_certain=role in certain)
            arns = sorted(self._parties.by_identity[role].arn for role in possible)
            self._known[possible, certain] = IndirectAccess(permissions, tuple(arns))
        return self._known[possible, certain]

    def _reach(self, edges: Mapping[str, set[str]], identity: str) -> frozenset[str]:
        reached, pending = {identity}, {identity}
        while pending:
            new = edges.get(pending.pop(), set()) - reached
            reached |= new
            pending |= new
        return frozenset(reached & self._has_access - {identity})
