"""Checks that an AWS managed key is used only through its service, and only while the account allows that service.

A service acts for an account through sessions of its service-linked role. Everyone else is denied, including the
account's root, which may only describe the key.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from keycluster.cluster.schema.iam.services import managed_alias, name_in
from keycluster.simulations.checkers.currency import ACCESS_DENIED
from keycluster.simulations.checkers.history import NEVER, NOT_MADE, Call, History, OutcomeKind
from keycluster.simulations.checkers.references import alias_named, key_answered, managed_key_named
from keycluster.simulations.checkers.validity import ended_everywhere
from keycluster.simulations.runs import Failure

CHECKER: Final = "services"

LOOKS: Final = frozenset({"DescribeKey"})
"""The operations that an account may call on its AWS managed keys."""


@dataclass(slots=True)
class _LinkedRole:
    """A service-linked role, which gives a service access to the account."""

    name: str
    alias: str
    """The alias of the service's AWS managed key."""
    leaves: int = NEVER
    """The event at which the account began to delete the role."""
    left: int = NEVER
    """The event by which all nodes had applied the deletion."""


def check_services(history: History) -> list[Failure]:
    """Checks the calls on one account's AWS managed keys."""
    services = _Services(history.calls)
    return [
        Failure(CHECKER, f"{call.describe()}: {complaint}", call.returned_ns)
        for call in history.calls
        if (complaint := services.complaint(call)) is not None
    ]


class _Services:
    """Tracks each service's key, and when its access was granted and revoked."""

    def __init__(self, calls: Iterable[Call]) -> None:
        self._aliases: dict[str, str] = {}
        """The aliases of AWS managed keys, by key id."""
        self._roles: dict[str, _LinkedRole] = {}
        """Service-linked roles, by unique id."""
        self._sessions: dict[str, _LinkedRole] = {}
        """The role of each session, by access key id."""
        for call in calls:
            self._learn(call)

    def complaint(self, call: Call) -> str | None:
        key = managed_key_named(call)
        if key is None:
            return None
        role = self._sessions.get(call.access_key_id or "")
        if role is not None and role.alias == self._aliases.get(key):
            if call.is_ok and role.left < call.began:
                return "its service had been thrown out"
            is_refused = call.code == ACCESS_DENIED and call.ended < role.leaves
            return "its service was let in all the time" if is_refused else None
        may_look = call.access_key_id is None and call.operation in LOOKS
        if call.is_ok and not may_look:
            return "an AWS managed key was used without its service"
        return "an account may look at its AWS managed keys" if may_look and call.code == ACCESS_DENIED else None

    def _learn(self, call: Call) -> None:
        match call.operation:
            case "DescribeKey" if call.is_ok and alias_named(call) is not None:
                self._aliases[key_answered(call) or ""] = alias_named(call) or ""
            case "iam:CreateServiceLinkedRole" if call.is_ok:
                made = call.value["Role"]
                alias = managed_alias(name_in(call.arguments["AWSServiceName"]))
                self._roles[made["RoleId"]] = _LinkedRole(made["RoleName"], alias)
            case "iam:DeleteServiceLinkedRole" if call.kind is not OutcomeKind.REFUSED and call.made != NOT_MADE:
                for role in self._roles.values():
                    if role.name == call.arguments["RoleName"] and role.leaves == NEVER:
                        role.leaves, role.left = call.began, ended_everywhere(call)
            case "sts:AssumeRole" if call.is_ok:
                role_id = call.value["AssumedRoleUser"]["AssumedRoleId"].partition(":")[0]
                if role_id in self._roles:
                    self._sessions[call.value["Credentials"]["AccessKeyId"]] = self._roles[role_id]
