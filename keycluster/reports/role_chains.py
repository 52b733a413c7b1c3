"""Finds who can become a role, through chains of AssumeRole calls of any length.

The report on one key (`access_paths.py`) and the review of an account (`keycluster/review/`) both use it.

Another account's policies are hidden. So each of its entries counts as a role that anybody may assume whose identity
policy allows that for some role outside this account.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster.wire.access import ALLOWED, CONDITIONAL, AccessCondition, AccessDecision

LOGINS: Final = frozenset({"provider", "token", "anchor", "certificate"})
"""The types of principal that have no credentials, so that nobody can become one by assuming a role."""
OUTSIDE: Final = frozenset({"account", "external", "anyone", "service principal", *LOGINS})
"""The types of principal that don't belong to the account."""
_FOREIGN_TRUST: Final = AccessCondition(effect="Allow", text="a role of that account trusts it, directly or in a chain")


class Entry(NamedTuple):
    """A principal, as a report on access lists it."""

    principal: str
    type: str
    is_limited: bool = False
    """Whether conditions limit the principal `*` to particular organisations, users or roles.

    A limited `*` and an unlimited one are separate principals. Otherwise a report could show only the access of an
    organisation, although every account has access too.
    """

    @property
    def role_name(self) -> str:
        """The name of the role, or "" unless this is a role or session of the account."""
        if self.type == "session":
            return self.principal.split("/")[1]
        return self.principal.rpartition("/")[2] if self.type in ("role", "service") else ""


class FirstStep(NamedTuple):
    """The AssumeRole call with which a principal's chain begins."""

    role: Entry
    decision: AccessDecision
    is_certain: bool
    """Whether no call of the whole chain has a condition."""


class RoleChains:
    """The graph of who can assume which role."""

    def __init__(self) -> None:
        self._trusted: defaultdict[str, dict[Entry, AccessDecision]] = defaultdict(dict)
        self._leaving: dict[Entry, AccessDecision] = {}

    def add_trust(self, role_arn: str, caller: Entry, decision: AccessDecision) -> None:
        """Notes that a principal can assume one of the account's roles, under any session name."""
        self._trusted[role_arn.rpartition("/")[2]][caller._replace(is_limited=decision.is_limited)] = decision

    def add_leaving(self, caller: Entry, decision: AccessDecision) -> None:
        """Notes that one of the account's principals may assume roles of other accounts."""
        self._leaving[caller] = replace(decision, access=CONDITIONAL, conditions=(*decision.conditions, _FOREIGN_TRUST))

    def callers(self, entry: Entry) -> Mapping[Entry, AccessDecision]:
        """Returns the principals that can become `entry` with one call."""
        if entry.type in OUTSIDE:
            return {} if entry.type in LOGINS or ":user/" in entry.principal else self._leaving
        return self._trusted.get(entry.role_name, {})

    def leading_to(self, targets: Iterable[Entry]) -> dict[Entry, FirstStep]:
        """Returns all other principals that can become one of the targets, each with the start of its best chain.

        It searches breadth-first, along unconditional trust and then along all, so a principal follows its next role.
        """
        targets, steps = list(targets), dict[Entry, FirstStep]()
        reached = set(targets)
        for is_certain in (True, False):
            queue = deque((*targets, *steps))
            while queue:
                callers = self.callers(role := queue.popleft())
                for caller in sorted(set(callers) - reached):
                    if not is_certain or callers[caller].access == ALLOWED:
                        steps[caller] = FirstStep(role, callers[caller], is_certain)
                        reached.add(caller)
                        queue.append(caller)
        return steps
