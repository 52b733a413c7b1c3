"""Rebuilds an account's principals from a snapshot, and finds out which roles each can assume."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from keycluster.cluster.authorisation.analysis.bounds import ANY_REQUEST, LoadedPrincipal, PrincipalAnalysis, Work
from keycluster.cluster.authorisation.analysis.candidates import (
    ANY_SESSION,
    UNKNOWN_ACCOUNT,
    Candidate,
    foreign_candidate,
    named_in,
)
from keycluster.cluster.authorisation.analysis.identities import AnyIdentityAnalysis, RoleAnalysis, trusts_unnamed
from keycluster.cluster.authorisation.principal_policies import IdentityPolicies
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.stored_policies import compiled
from keycluster.cluster.policies import Policy, PolicyKind, as_service, root, session, user, web_identity
from keycluster.cluster.policies.budget import IN_THREAD
from keycluster.cluster.policies.condition_keys import ORGANISATION_ID, ORGANISATION_PATH
from keycluster.cluster.policies.principal_element import named_identity
from keycluster.cluster.policies.principals import EVERYBODY, ROLES_ANYWHERE, certificate_holder
from keycluster.cluster.policies.trust import named_anchors
from keycluster.cluster.schema.iam.identities import PolicyRecord
from keycluster.cluster.wire.access import ASSUME_ROLE, AccessDecision, IdentityDetails
from keycluster.cluster.wire.arn import account_of, resource_of
from keycluster.review.snapshot import Snapshot


class Party(NamedTuple):
    """A principal, with its compiled policies."""

    loaded: LoadedPrincipal
    subject: Subject

    @property
    def arn(self) -> str:
        return self.loaded.candidate.arn

    @property
    def type(self) -> str:
        return self.loaded.candidate.type


class Parties:
    """The account's principals, and all others that its policies and grants name.

    They are indexed by identity, in the form of `Principal.itself`. The unique id of another account's user or role is
    unknown here, so its ARN, without colons, stands for it.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot, self.account, self.partition = snapshot, snapshot.account_id, snapshot.partition
        self.by_identity: dict[str, Party] = {}
        self.is_inconsistent = False
        """Whether an identity refers to a group or policy that was created or deleted while the snapshot was read."""
        self._details = {each.unique_id: each for each in snapshot.identities}
        self._ids = {_kind_and_name(each.arn): each.unique_id for each in snapshot.identities}
        of_account = snapshot.account
        self._own_bounds, self._others_bounds = (
            {action: one.decision for one in bounds for action in one.actions}
            for bounds in (of_account.guardrail_for_own, of_account.guardrail_for_others)
        )
        self.values: dict[tuple[str, str], tuple[str, ...]] = {("aws:RequestedRegion", ""): (of_account.region,)}
        if of_account.organisation_id:
            self.values[ORGANISATION_ID, self.account] = (of_account.organisation_id,)
            self.values[ORGANISATION_PATH, self.account] = (of_account.organisation_path,)
        self._add(self.account, Candidate(of_account.root_arn, "root", root(self.account, self.partition)))
        for each in snapshot.identities:
            if _kind_and_name(each.arn)[0] != "group":
                self._add(each.unique_id, self._own(each, ANY_SESSION))
        self.own = list(self.by_identity)
        """The identities of the root, the users and the roles."""

    def _add(self, identity: str, candidate: Candidate) -> None:
        bounds = self._own_bounds if candidate.principal.account == self.account else self._others_bounds
        loaded = LoadedPrincipal(candidate, ANY_REQUEST, lambda *at: self.values.get(at, ()), {}, None, bounds)
        self.by_identity[identity] = Party(loaded, candidate.compile())

    def _own(self, identity: IdentityDetails, session_name: str) -> Candidate:
        groups = [self._details[each] for each in identity.groups if each in self._details]
        arns = dict.fromkeys((*identity.attached, *(arn for group in groups for arn in group.attached)))
        documents = self._snapshot.policies
        self.is_inconsistent |= len(groups) < len(identity.groups) or not documents.keys() >= {
            *arns,
            identity.boundary,
        } - {""}
        shared = [PolicyRecord(arn, documents[arn]) for arn in arns if arn in documents]
        for group in groups:
            shared += [PolicyRecord(f"{name} of {group.unique_id}", text) for name, text in group.policies.items()]
        policies = IdentityPolicies(
            tuple(PolicyRecord(*pair) for pair in identity.policies.items()),
            tuple(shared),
            PolicyRecord(identity.boundary, documents[identity.boundary]) if identity.boundary in documents else None,
            tuple((identity.tags or {}).items()),
        )
        if not identity.trust_policy:
            return Candidate(identity.arn, "user", user(identity.arn, identity.unique_id), policies)
        principal = session(identity.arn, identity.unique_id, session_name)
        if session_name != ANY_SESSION:
            return Candidate(principal.arn, "session", principal, policies)
        return Candidate(identity.arn, "service" if principal.service else "role", principal, policies)

    def _unique_id(self, arn: str) -> str:
        """Returns "" for a user or role of this account that the snapshot lacks."""
        if account_of(arn) == self.account:
            return self._ids.get(_kind_and_name(arn), "")
        return "/".join((account_of(arn), *_kind_and_name(arn)))

    def unique_ids(self, current: Mapping[str, str]) -> dict[str, str]:
        """Returns the unique id for each ARN in a policy. `current` has their current ARNs."""
        return {written: unique_id for written, arn in current.items() if (unique_id := self._unique_id(arn))}

    def read_policy(self, text: str, kind: PolicyKind, current: Mapping[str, str]) -> tuple[Policy, list[str]]:
        """Compiles a key policy or trust policy. Returns it, with the identities that it names."""
        ids = tuple(self.unique_ids(current).items())
        policy = compiled(self.account, text, kind, IN_THREAD, unique_ids=ids)
        named = named_in(text, policy.document, ids, self.partition)
        if named_anchors(policy.document):  # Its anchors stand for the service, which has no account.
            named.pop(ROLES_ANYWHERE, None)
        for identity, written in named.items():
            self._note(identity, current.get(written, written))
        return policy, list(named)

    def grantee(self, name: str) -> str:
        """Returns the identity that a grant's grantee stands for, or "" if it matches nobody."""
        if not name.startswith("arn:"):  # A service calls with its role in this account.
            return next((each for each in self.own if self.by_identity[each].subject.principal.service == name), "")
        named = named_identity(name)
        identity = account_of(name) if named is None else self._unique_id(name)
        if identity and named is not None and named.session:
            identity += f":{named.session}"
        if identity:
            self._note(identity, name)
        return identity

    def _note(self, identity: str, arn: str) -> None:
        if identity in self.by_identity:
            return
        unique_id, _, session_name = identity.partition(":")
        if ":oidc-provider/" in arn:
            self._add(identity, Candidate(arn, "provider", web_identity(arn)))
        elif ":trust-anchor/" in arn:
            self._add(identity, Candidate(arn, "anchor", certificate_holder(arn)))
        elif not arn.startswith("arn:") and arn != EVERYBODY:
            principal = as_service(root(UNKNOWN_ACCOUNT, self.partition), arn)
            self._add(identity, Candidate(arn, "service principal", principal))
        elif unique_id in self._details:
            self._add(identity, self._own(self._details[unique_id], session_name))
        else:
            self._add(identity, foreign_candidate(arn, identity, self.partition))

    def trusts(self) -> Iterator[tuple[IdentityDetails, Policy, dict[str, AccessDecision]]]:
        """Yields each role, with its trust policy and the decision for each identity that can assume it."""
        for role in (each for each in self._snapshot.identities if each.trust_policy):
            policy, named = self.read_policy(role.trust_policy, PolicyKind.TRUST, role.principals or {})
            tags = tuple((role.tags or {}).items())
            analysis = RoleAnalysis(
                role.arn, tags, policy, role.trust_policy, Work(), service=self._snapshot.account.service
            )
            candidates = dict.fromkeys((*named, *(self.own if trusts_unnamed(policy, self.account) else ())))
            decisions = ((each, analysis.decision(*self.by_identity[each])) for each in candidates)
            yield role, policy, {each: decision for each, decision in decisions if decision is not None}

    def leaving(self, party: Party) -> AccessDecision:
        """Decides whether one of the account's principals may assume a role of another account."""
        loaded = party.loaded._replace(guardrail_bounds={})  # They hold only for this account's roles.
        analysis = PrincipalAnalysis(AnyIdentityAnalysis(self.partition, self.account, Work()), loaded, party.subject)
        return analysis.decision(ASSUME_ROLE)


def _kind_and_name(arn: str) -> tuple[str, str]:
    """Returns `user`, `role` or `group`, and the name. A session counts as its role."""
    kind, *path = resource_of(arn).split("/")
    return ("role", path[0]) if kind == "assumed-role" else (kind, path[-1] if path else "")
