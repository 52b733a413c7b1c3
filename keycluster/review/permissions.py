"""Finds the keys that each principal can use, directly and by assuming roles.

Deciding every pair of key and principal would take hours. So keys whose policies and grants say the same about a
principal form a class, and one key of it is analysed. The result holds for all keys of the class on which the tests
that the analysis evaluated have the same outcomes. The remaining keys are treated in the same way.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Final, NamedTuple

from keycluster.cluster.authorisation.analysis.bounds import PrincipalAnalysis, ResourceAnalysis, Work, actions_on
from keycluster.cluster.authorisation.analysis.grant_bounds import GrantBounds
from keycluster.cluster.authorisation.analysis.guardrail_bounds import SUMMARISED_ACTIONS
from keycluster.cluster.authorisation.grants import grantee_names, use
from keycluster.cluster.authorisation.request_context import Values, values_of_key
from keycluster.cluster.authorisation.sharing import EVERYBODY, accounts_allowed
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.conditions import Resources
from keycluster.cluster.policies.principal_element import known_as
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.cluster.wire.access import ALLOWED, DENIED
from keycluster.review.key_sets import KeyIndex, first, set_of
from keycluster.review.principals import Parties, Party
from keycluster.review.snapshot import ReviewedKey

_READS: Final = ("kms:Describe", "kms:GetKey", "kms:List")
REVIEWED_ACTIONS: Final = SUMMARISED_ACTIONS - {"kms:RevokeGrant"}
"""The actions that are reviewed. Reads count only for principals outside the account."""


@dataclass(slots=True)
class Permissions:
    """For each action, the set of keys (`key_sets.py`) on which some requests are allowed, and on which all are."""

    possible: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))
    certain: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))
    public: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))
    """Maps each action to the keys on which every account may perform it. Only the principal `*` has entries.

    Unlike `possible`, it omits access that conditions limit to particular organisations, users or roles.
    """

    def add(self, other: Permissions, *, is_certain: bool) -> None:
        for action, keys in other.possible.items():
            self.possible[action] |= keys
        for action, keys in other.certain.items() if is_certain else ():
            self.certain[action] |= keys

    @property
    def keys(self) -> int:
        found = 0
        for keys in self.possible.values():
            found |= keys
        return found

    def groups(self) -> Iterable[tuple[tuple[str, ...], tuple[str, ...], int]]:
        """Yields the allowed actions and the conditional ones, with the keys that have exactly these."""
        remaining = self.keys
        while remaining:
            place, alike = first(remaining), remaining
            for keys in (*self.possible.values(), *self.certain.values()):
                alike &= keys if keys >> place & 1 else ~keys
            allowed = tuple(action for action, keys in self.certain.items() if keys >> place & 1)
            possible = (action for action, keys in self.possible.items() if keys >> place & 1)
            yield allowed, tuple(action for action in possible if action not in allowed), alike
            remaining &= ~alike


class _Statement(NamedTuple):
    names: frozenset[str]
    is_exception: bool
    rest: str
    """Its effect, actions, conditions and resources, in a form that doesn't name the key."""


class _Key(NamedTuple):
    analysis: ResourceAnalysis
    actions: tuple[str, ...]
    statements: tuple[_Statement, ...]
    grants: Mapping[str, frozenset[tuple[str, bool]]]
    """By grantee: each granted action, and whether its grant has a constraint."""


class KeyPermissions:
    """The direct permissions on all keys of a snapshot."""

    def __init__(self, parties: Parties) -> None:
        self._parties = parties
        self._keys: list[_Key] = []
        self._values: list[Values] = []
        self._naming: defaultdict[str, list[int]] = defaultdict(list)
        """The keys whose policy or grants name each identity."""
        self._classes: defaultdict[Hashable, int] = defaultdict(int)
        """The classes of keys for the account's principals that they don't name."""
        self._grant_counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """The number of each identity's grants, by key ARN."""
        self._index: KeyIndex | None = None

    def add(self, key: ReviewedKey) -> None:
        parties, place, details = self._parties, len(self._keys), key.details
        account, summary = AccountId(parties.account), key.summary
        record = KeyRecord(
            KeyId(""), account, ClusterTime(0), KeyState.ENABLED, (), summary.key_spec, summary.key_usage,
            summary.origin, tags=tuple(key.tags.items()), aliases=key.aliases,
        )  # fmt: skip
        values = dict(values_of_key(record))
        if details.multi_region_key_type:
            values["kms:MultiRegion", ""] = ("true",)
            values["kms:MultiRegionKeyType", ""] = (details.multi_region_key_type,)
        policy, named = parties.read_policy(details.policy, PolicyKind.KEY, details.principals)
        shared_with = accounts_allowed(policy.document, account)
        analysis = ResourceAnalysis(key.arn, account, policy, details.policy, Work(), shared_with=shared_with)
        grants = defaultdict[str, set[tuple[str, bool]]](set)
        for grant, count in Counter(details.grants).items():
            grantee = parties.grantee(grant.grantee)
            grants[grantee] |= {(f"kms:{name}", grant.is_constrained) for name in grant.operations}
            self._grant_counts[grantee][key.arn] += count
        statements = _statements(analysis, parties.unique_ids(details.principals))
        actions = _actions(summary.key_spec, summary.key_usage, is_multi_region=summary.multi_region)
        self._keys.append(_Key(analysis, actions, statements, {name: frozenset(each) for name, each in grants.items()}))
        self._values.append(values)
        for identity in {*named, *grants}:
            self._naming[identity].append(place)
        self._classes[_class_of(self._keys[place], frozenset({EVERYBODY, account}), ())] |= 1 << place

    def naming(self, identity: str) -> int:
        """Returns the keys whose policy or grants name the identity itself."""
        return set_of(self._naming.get(identity, ()))

    def grants_of(self, identity: str) -> dict[str, int]:
        """Returns the number of grants that apply to one party, by key ARN."""
        found = Counter[str]()
        for name in grantee_names(self._parties.by_identity[identity].subject.principal):
            found.update(self._grant_counts.get(name, {}))
        return dict(found)

    def of(self, identity: str) -> Permissions:
        """Returns one party's permissions. Add all keys first."""
        party = self._parties.by_identity[identity]
        principal, is_own = party.subject.principal, party.subject.principal.account == self._parties.account
        names = frozenset({*principal.itself, *principal.chain, principal.account})
        if party.type in ("provider", "anchor", "service principal"):  # These can only assume roles.
            return Permissions()
        naming = grantee_names(principal) if is_own else names
        special = {place for name in naming for place in self._naming.get(name, ())}
        classes = defaultdict(list)
        for place in special:
            classes[_class_of(self._keys[place], names, grantee_names(principal))].append(place)
        generic = ~set_of(special)
        found = Permissions()
        for keys in (
            *map(set_of, classes.values()),
            *(keys & generic for keys in self._classes.values() if is_own),
        ):
            remaining = keys
            while remaining:
                remaining &= ~self._analyse(party, remaining, found, is_own=is_own)
        return found

    def _analyse(self, party: Party, keys: int, found: Permissions, *, is_own: bool) -> int:
        """Analyses the first key of a class. Adds the result to `found`, and returns the keys for which it holds."""
        if self._index is None:
            self._index = KeyIndex([key.analysis.arn for key in self._keys], self._values)
        key, values, (loaded, subject) = self._keys[first(keys)], self._values[first(keys)], party
        granted = {each for name in grantee_names(subject.principal) for each in key.grants.get(name, ())}
        grants = {action: _bounds(action, granted) for action, _ in granted}
        on_key = loaded._replace(context=lambda *at: values.get(at) or loaded.context(*at), grants=grants)
        analysis = PrincipalAnalysis(key.analysis, on_key, subject)
        actions = [action for action in key.actions if not (is_own and action.startswith(_READS))]
        decisions = [analysis.decision(action) for action in actions]
        request = subject.request("kms:Decrypt", "", self._parties.account, loaded.context)
        for test, written, holds, is_of_key in analysis.evaluated_tests():
            if not (is_of_key and isinstance(test, Resources)):  # That outcome is a part of the class.
                holding = self._index.holding(test, written, request)
                keys &= (holding if holds else ~holding) | (keys & -keys)
        for action, decision in zip(actions, decisions, strict=True):
            if decision.access != DENIED:
                found.possible[action] |= keys
                if party.type == "anyone" and not decision.is_limited:
                    found.public[action] |= keys
            if decision.access == ALLOWED:
                found.certain[action] |= keys
        return keys


@cache
def _actions(spec: str, usage: str, *, is_multi_region: bool) -> tuple[str, ...]:
    record = KeyRecord(KeyId(""), AccountId(""), ClusterTime(0), KeyState.ENABLED, (), spec, usage)
    reviewed = REVIEWED_ACTIONS if is_multi_region else REVIEWED_ACTIONS - {"kms:ReplicateKey"}
    return tuple(action for action in actions_on(record) if action in reviewed)


def _bounds(action: str, granted: set[tuple[str, bool]]) -> GrantBounds:
    """A grantee can only pass on its grant's operations, and a constraint applies only to actions with a context."""
    is_certain = action != "kms:CreateGrant" and ((action, False) in granted or use(action).context is None)
    return GrantBounds(surely="grant" if is_certain else "", possibly="grant")


def _statements(on: ResourceAnalysis, unique_ids: Mapping[str, str]) -> tuple[_Statement, ...]:
    assert on.policy is not None
    document, found = on.policy.document, []
    for number, statement in enumerate(document.statements, 1):
        written = on.statement(on.text, number)
        rest = {name: value for name, value in written.items() if name not in ("Sid", "Principal", "NotPrincipal")}
        if any(isinstance(test, Resources) for test in statement.tests) and rest.get("Resource") not in (
            on.arn,
            [on.arn],
        ):
            rest["key"] = on.arn
        else:
            rest.pop("Resource", None)
        text = json.dumps((document.language_version, rest), sort_keys=True)
        found.append(_Statement(known_as(statement.named, unique_ids), statement.is_exception, text))
    return tuple(found) or (_Statement(frozenset(), True, on.arn),)  # A policy that is too costly to read has none.


def _class_of(key: _Key, names: frozenset[str], grantees: Iterable[str]) -> Hashable:
    """Returns all that a key's type, policy and grants say about a principal with these names."""
    services = key.analysis.services
    relevant = ((each.names & (names | services), each.is_exception, each.rest) for each in key.statements)
    statements = frozenset(each for each in relevant if each[0] or each[1])
    is_shared = bool(services) and not names.isdisjoint(key.analysis.shared_with)
    return key.actions, statements, is_shared, tuple(key.grants.get(name) for name in grantees)
