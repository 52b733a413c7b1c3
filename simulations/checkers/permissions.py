"""Checks authorisation: no call succeeds on a permission that was revoked before the call began, and no call is denied
if the permission was in force throughout.

The check covers users, role sessions and other accounts. An account's root may do anything with its keys. A permission
comes from a key policy, an identity policy or a grant. Each of these *sources* is independent of the others, since the
workload's policies contain no Deny statements.

Principals (*holders*) are identified by their unique ids. A policy that names a user refers to the user who had that
name when the policy was written.
"""

import json
from collections import defaultdict
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final, NamedTuple

from keycluster.simulations.checkers.currency import ACCESS_DENIED
from keycluster.simulations.checkers.history import Call, History, OutcomeKind
from keycluster.simulations.checkers.key_model import INVALID_STATE, KEY_DISABLED
from keycluster.simulations.checkers.partitions import judged, merge_repeats
from keycluster.simulations.checkers.references import alias_named, key_named, managed_key_named
from keycluster.simulations.checkers.validity import NO_KEY, Attribute, View, Write, Writes, ended_everywhere
from keycluster.simulations.runs import Failure

CHECKER: Final = "rights"

USES: Final = frozenset({"Encrypt", "DescribeKey"})
"""The operations that the workload's permissions cover. A permission allows all of them or none."""
_COMES_LATER: Final = frozenset({KEY_DISABLED, INVALID_STATE})
"""Errors that are returned only after authorisation has succeeded."""

GIVEN, NOT_GIVEN = "given", "not given"
"""The states of a policy or grant: it gives the permission or it doesn't. The state can also be a date, which means
that only sessions that began later have the permission."""
ANY_KEY: Final = "*"


class _Source(NamedTuple):
    """A policy or grant that may give a principal permission to use a key."""

    holder: str
    """The unique id of a user or role, or an account id."""
    key: str
    """A key's id, or ANY_KEY."""
    name: str


def check_rights(history: History) -> list[Failure]:
    """Checks the authorisation decisions for one account's keys."""
    rights = _Rights(history)
    return [
        Failure(CHECKER, f"{call.describe()}: {complaint}", call.returned_ns)
        for call in history.calls
        if call.operation in USES and (complaint := rights.complaint(call)) is not None
    ]


class _Rights:
    """The history of all permissions that were granted and revoked."""

    def __init__(self, history: History) -> None:
        self._history = history
        every = [call for call in map(judged, merge_repeats(history.calls)) if call is not None]
        self._told = [call for call in every if call.kind is not OutcomeKind.REFUSED]
        self._made: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
        """The creation event and unique id of each user and role, by name and by ARN."""
        self._holders: dict[str, str] = {}
        """The principal's unique id, by access key id."""
        self._begun: dict[str, str] = {}
        """The start date of each role session, by access key id."""
        for call in self._told:
            self._learn_holder(call)
        self._writes: defaultdict[_Source, list[Write]] = defaultdict(list)
        self._policies: defaultdict[str, list[tuple[Call, frozenset[str]]]] = defaultdict(list)
        """The PutKeyPolicy calls of each key, with the principals that each policy names."""
        for call in self._told if self._holders else ():
            self._learn_source(call)
        self._found: dict[tuple[str, str], list[Writes]] = {}

    def complaint(self, call: Call) -> str | None:
        if call.access_key_id is None or managed_key_named(call) is not None:
            return None  # `services.py` checks the use of AWS managed keys.
        holder = self._holders.get(call.access_key_id)
        if holder is None:
            return "an account's root may do everything with its keys" if call.code == ACCESS_DENIED else None
        alias, key = alias_named(call), key_named(call)
        keys = [key] if key is not None else self._view.may_hold(Attribute.TARGET, alias or "", call)
        held = [self._may_hold(holder, key, call) for key in keys if key != NO_KEY]
        if call.is_ok or call.code in _COMES_LATER:
            if not any(GIVEN in values for sources in held for values in sources):
                return f"{holder} had no right to it any more, or not yet"
            return None
        is_refused = call.code == ACCESS_DENIED and NO_KEY not in keys
        if is_refused and all(any(NOT_GIVEN not in values for values in sources) for sources in held):
            return f"{holder} had a right to it all the time"
        return None

    @cached_property
    def _view(self) -> View:
        return View(self._history.calls)

    def _may_hold(self, holder: str, key: str, call: Call) -> list[list[str]]:
        """Returns, for each policy or grant that could let `holder` use `key`, the states (GIVEN, NOT_GIVEN) that it
        may have had during the call."""
        sources = self._found.get((holder, key))
        if sources is None:
            sources = self._found[holder, key] = self._sources(holder, key)
        begun = self._begun.get(call.access_key_id or "", "")
        return [[_said(value, begun) for value in source.may_hold(call)] for source in sources]

    def _sources(self, holder: str, key: str) -> list[Writes]:
        named = [
            Write(GIVEN if holder in holders else NOT_GIVEN, call.began, ended_everywhere(call))
            for call, holders in self._policies[key]
        ]
        found = [writes for source, writes in self._writes.items() if source[:2] in ((holder, key), (holder, ANY_KEY))]
        return [Writes([Write(NOT_GIVEN, -1, -1), *writes], ()) for writes in (named, *found)]

    # Identities.

    def _learn_holder(self, call: Call) -> None:
        if not call.is_ok:
            return
        match call.operation:
            case "iam:CreateUser":
                self._learn_identity(call, call.value["User"], "User")
            case "iam:CreateRole" | "iam:CreateServiceLinkedRole":
                self._learn_identity(call, call.value["Role"], "Role")
            case "iam:CreateAccessKey":
                made = call.value["AccessKey"]
                self._holders[made["AccessKeyId"]] = self._id_of(f"User/{made['UserName']}", call)
            case "sts:AssumeRole":
                made = call.value["Credentials"]
                self._holders[made["AccessKeyId"]] = call.value["AssumedRoleUser"]["AssumedRoleId"].partition(":")[0]
                self._begun[made["AccessKeyId"]] = date_text(made["Expiration"] - call.arguments["DurationSeconds"])
            case "CreateAccessKey" if call.account and call.arguments["Account"] != call.account:
                self._holders[call.value["AccessKeyId"]] = call.arguments["Account"]

    def _learn_identity(self, call: Call, made: dict[str, Any], kind: str) -> None:
        for name in (f"{kind}/{made[f'{kind}Name']}", made["Arn"]):
            self._made[name].append((call.ended, made[f"{kind}Id"]))

    def _id_of(self, name: str, call: Call) -> str:
        """Returns the unique id of the user or role that had this name or ARN when the call began. For a root ARN,
        returns the account id."""
        if name.endswith(":root"):
            return name.split(":")[4]
        return max((made for made in self._made[name] if made[0] < call.began), default=(0, ""))[1]

    # Sources of permissions.

    def _learn_source(self, call: Call) -> None:
        asked, ended = call.arguments, ended_everywhere(call)
        service, _, operation = call.operation.rpartition(":")
        if operation == "PutKeyPolicy":
            named = frozenset(self._id_of(name, call) for name in _principals(asked["Policy"]))
            self._policies[key_named(call) or ""].append((call, named))
        elif operation == "CreateGrant":
            name = call.value["GrantId"] if call.is_ok else f"#{call.number}"
            source = _Source(self._id_of(asked["GranteePrincipal"], call), key_named(call) or "", name)
            self._writes[source].append(Write(GIVEN, call.began, ended))
        elif operation == "RevokeGrant":
            for source, writes in self._writes.items():
                if source.name == asked["GrantId"]:
                    writes.append(Write(NOT_GIVEN, call.began, ended))
        elif service and "PolicyName" in asked:
            kind = "Role" if "RoleName" in asked else "User"
            source = _Source(self._id_of(f"{kind}/{asked[f'{kind}Name']}", call), ANY_KEY, asked["PolicyName"])
            self._writes[source].append(Write(_given_by(asked.get("PolicyDocument", "")), call.began, ended))


def date_text(seconds: float) -> str:
    """Formats a Unix time as a date in a policy."""
    return datetime.fromtimestamp(int(seconds), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _given_by(policy: str) -> str:
    if "kms:" not in policy:
        return NOT_GIVEN
    [statement] = json.loads(policy)["Statement"]
    return str(statement["Condition"]["DateGreaterThan"]["aws:TokenIssueTime"]) if "Condition" in statement else GIVEN


def _said(value: str, begun: str) -> str:
    if value in (GIVEN, NOT_GIVEN):
        return value
    return GIVEN if begun > value else NOT_GIVEN


def _principals(policy: str) -> Iterable[str]:
    """The ARNs that a key policy of the workload names."""
    statements = json.loads(policy)["Statement"]
    return [statement["Principal"]["AWS"] for statement in statements]
