"""Policy statements as sets of requests, so that two can be intersected.

An intersection applies only to requests that both statements apply to. If the policy language can't express it exactly,
as with two resource patterns that partly overlap, it applies to fewer requests.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from keycluster.cluster.authorisation.assuming import TAG_SESSION
from keycluster.cluster.authorisation.certificate_logins import SET_SOURCE_IDENTITY
from keycluster.cluster.policies.budget import Meter
from keycluster.cluster.policies.elements import READ_LIST_STEPS, condition_values, strings
from keycluster.cluster.policies.patterns import glob, matches_any
from keycluster.cluster.policies.principal_element import named_identity
from keycluster.cluster.schema.iam.instance_profiles import PASS_ROLE
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.arn import Arn

ACTIONS: Final = frozenset(
    action for operation in OPERATIONS.values() for action in (operation.action, operation.destination_action) if action
) | {TAG_SESSION, SET_SOURCE_IDENTITY, PASS_ROLE, "cloudtrail:DescribeTrails", "cloudtrail:ListPublicKeys"}
"""All actions that a region evaluates."""
EVERYBODY: Final = ("AWS", "*")
IF_EXISTS: Final = "IfExists"
USER_ID: Final = "aws:userid"
ARN_PARTS: Final = 6

_SERVICES: Final = {"*", *(action.partition(":")[0] for action in ACTIONS)}
_PRINCIPAL_KEYS: Final = (USER_ID, "aws:username", "aws:principalarn", "aws:principaltag/", "aws:principaltype")
"""The prefixes, in lower case, of the condition keys that tell an account's principals apart."""
_REQUEST_KEYS: Final = (
    "aws:sourceip", "aws:securetransport", "aws:requestedregion", "aws:currenttime", "aws:epochtime",
    "aws:principalaccount", "aws:principalorg", "kms:calleraccount", "kms:bypasspolicylockoutsafetycheck",
)  # fmt: skip
"""The prefixes of the condition keys that depend neither on which of an account's credentials calls, nor on the key."""

Principals = frozenset[tuple[str, str]]
"""A set of a policy's principals, as pairs such as ("AWS", ARN). An account is named by the ARN of its root."""
Conditions = dict[tuple[str, str], frozenset[str]]
"""Condition values by operator and condition key."""


@dataclass(frozen=True, slots=True)
class Statement:
    """A statement of a valid policy. Two are equal if they have the same content, regardless of layout."""

    effect: str
    principals: Principals
    """The statement's principals; `EVERYBODY` in an identity policy."""
    excludes_principals: bool
    actions: frozenset[str]
    resources: frozenset[str]
    excludes_resources: bool
    conditions: Conditions
    action_element: dict[str, Any] = field(compare=False)
    """Action or NotAction as written, with wildcards."""
    sid: str = field(compare=False, default="")
    unique_ids: Mapping[str, str] = field(compare=False, default_factory=dict)
    """The unique ids of all users and roles in the policies that are being intersected, by ARN."""

    @classmethod
    def read(cls, written: dict[str, Any], partition: str, meter: Meter) -> Statement:
        element = "NotAction" if "NotAction" in written else "Action"
        own = [action for action in strings(written[element]) if action.partition(":")[0].lower() in _SERVICES]
        matcher = matches_any([(glob(action.lower()),) for action in own], meter)
        named = {action for action in ACTIONS if matcher.matches(action.lower(), meter)}
        return cls(
            effect=written["Effect"],
            principals=_principals(written.get("Principal", written.get("NotPrincipal", "*")), partition),
            excludes_principals="NotPrincipal" in written,
            actions=ACTIONS - named if element == "NotAction" else frozenset(named),
            resources=frozenset(strings(written.get("Resource", written.get("NotResource", "*")))),
            excludes_resources="NotResource" in written,
            conditions={
                (operator, key): frozenset(condition_values(values))
                for operator, keys in written.get("Condition", {}).items()
                for key, values in keys.items()
            },
            action_element={element: written[element]},
            sid=written.get("Sid", ""),
        )

    def write(self, *, has_principal: bool, has_resource: bool) -> dict[str, Any]:
        """Returns the statement as JSON values."""
        written: dict[str, Any] = {"Sid": self.sid} if self.sid else {}
        written["Effect"] = self.effect
        if has_principal:
            kinds = sorted({kind for kind, _ in self.principals})
            written["NotPrincipal" if self.excludes_principals else "Principal"] = {
                kind: _one_or_list(name for other, name in self.principals if other == kind) for kind in kinds
            }
        written |= self.action_element
        if has_resource:
            written["NotResource" if self.excludes_resources else "Resource"] = _one_or_list(self.resources)
        for (operator, key), values in self.conditions.items():
            written.setdefault("Condition", {}).setdefault(operator, {})[key] = _one_or_list(values)
        return written

    def is_within(self, other: Statement, meter: Meter) -> bool:
        """Whether `other` applies to every request that this statement applies to. False if that isn't certain."""
        if self.excludes_principals or other.excludes_principals:
            everybody = frozenset({EVERYBODY})
            mine, theirs = (replace(one, principals=everybody, excludes_principals=False) for one in (self, other))
            is_same = (self.principals, self.excludes_principals) == (other.principals, other.excludes_principals)
            return self == other or (is_same and mine.is_within(theirs, meter))
        return self in self.intersect(other, meter)

    def intersect(self, other: Statement, meter: Meter) -> Iterator[Statement]:
        """Yields statements that apply only where both do. Neither may have NotPrincipal, which an Allow never has."""
        actions = self.actions & other.actions
        if not actions:
            return
        resources, excludes_resources = _common_resources(self, other, meter)
        conditions = _both(self.conditions, other.conditions)
        if not resources or conditions is None:
            return
        as_written = next((one.action_element for one in (self, other) if one.actions == actions), None)
        common = replace(
            self,
            actions=actions,
            action_element=as_written or {"Action": _one_or_list(actions)},
            resources=resources,
            excludes_resources=excludes_resources,
            conditions=conditions,
            unique_ids=self.unique_ids or other.unique_ids,
        )
        principals = _common_principals(self.principals, other.principals)
        if principals:
            yield replace(common, principals=principals)
        # Naming an account delegates the decision to identity policies. Naming one of its users allows that user
        # without any. The intersection is the account, with a condition on the unique id, since a name can move.
        for root, arns in _members(self.principals, other.principals, principals).items():
            user_ids = (_user_id_pattern(arn, common.unique_ids[arn]) for arn in arns)
            limited = _both(conditions, {("StringLike", USER_ID): frozenset(user_ids)})
            if limited is not None:
                yield replace(common, principals=frozenset({("AWS", root)}), conditions=limited)

    def except_for(self, user_id: str) -> Statement:
        """Returns a statement that doesn't apply to the principal with this `aws:userid`."""
        test = ("StringNotEquals", USER_ID)
        return replace(self, conditions=self.conditions | {test: self.conditions.get(test, frozenset()) | {user_id}})

    def without_action(self, action: str) -> Statement:
        """Returns a statement with the other actions of the same service."""
        service = action.partition(":")[0]
        left = frozenset(one for one in self.actions if one.startswith(f"{service}:")) - {action}
        return replace(self, actions=left, action_element={"Action": _one_or_list(left)})

    @property
    def principal_conditions(self) -> Conditions:
        """The conditions that depend on the principal alone."""
        return self._conditions_without_variables(_PRINCIPAL_KEYS)

    @property
    def request_conditions(self) -> Conditions:
        """The conditions that any principal of an account could meet alike, such as one on the source address."""
        return self._conditions_without_variables(_REQUEST_KEYS)

    def _conditions_without_variables(self, prefixes: tuple[str, ...]) -> Conditions:
        return {
            (operator, key): values
            for (operator, key), values in self.conditions.items()
            if key.lower().startswith(prefixes) and not any("${" in value for value in values)
        }


def _user_id_pattern(arn: str, unique_id: str) -> str:
    named = named_identity(arn)
    return f"{unique_id}:{named.session or '*'}" if named is not None and named.is_role else unique_id


def _principals(element: str | dict[str, Any], partition: str) -> Principals:
    if isinstance(element, str):
        return frozenset({EVERYBODY})
    named = ((kind, name) for kind, names in element.items() for name in strings(names))
    return frozenset((kind, f"arn:{partition}:iam::{name}:root" if name.isdigit() else name) for kind, name in named)


def _common_principals(first: Principals, second: Principals) -> Principals:
    """Intersects two sets of principals. In an Allow, `*` includes neither services nor web identities."""
    if EVERYBODY in second:
        return frozenset(principal for principal in first if principal[0] == "AWS" or principal in second)
    return _common_principals(second, first) if EVERYBODY in first else first & second


def _members(first: Principals, second: Principals, common: Principals) -> dict[str, set[str]]:
    """Returns the users, roles and sessions that one statement names directly, and the other by their account.

    The result maps the ARN of each account's root to their ARNs.
    """
    members: dict[str, set[str]] = {}
    if EVERYBODY in first or EVERYBODY in second:
        return members
    for named, accounts in ((first, second), (second, first)):
        for _, arn in sorted(named - common):
            found = named_identity(arn)
            root = "" if found is None else f"arn:{Arn.of(arn).partition}:iam::{found.account}:root"
            if ("AWS", root) in accounts - common:
                members.setdefault(root, set()).add(arn)
    return members


def _common_resources(first: Statement, second: Statement, meter: Meter) -> tuple[frozenset[str], bool]:
    """Intersects two statements' resources. Returns the patterns, and whether they are a NotResource."""
    if first.excludes_resources and second.excludes_resources:
        return first.resources | second.resources, True
    if first.excludes_resources or second.excludes_resources:
        included, excluded = (second, first) if first.excludes_resources else (first, second)
        if "*" in included.resources:
            return excluded.resources, True
        outside = (
            arn for arn in included.resources if all(_is_outside(arn, other, meter) for other in excluded.resources)
        )
        return frozenset(outside), False
    kept = {arn for arn in first.resources if any(_covers(other, arn, meter) for other in second.resources)}
    if kept != first.resources:
        kept |= {arn for arn in second.resources if any(_covers(other, arn, meter) for other in first.resources)}
    return frozenset(kept), False


def _covers(pattern: str, arn: str, meter: Meter) -> bool:
    """Whether `pattern` matches everything that `arn`, itself a pattern, matches."""
    meter.spend(READ_LIST_STEPS)
    if pattern in ("*", arn):
        return True
    if arn == "*" or "$" in pattern or ("?" in pattern and not _is_literal(arn)):
        return False
    if "$" in arn:  # Variables occur only in the last part.
        arn = f"{arn.partition('$')[0]}*"
    return all(_matches(part, wanted, meter) for part, wanted in zip(_parts(arn), _parts(pattern), strict=True))


def _is_outside(arn: str, pattern: str, meter: Meter) -> bool:
    return _is_literal(arn) and "$" not in pattern and not _covers(pattern, arn, meter)


def _is_literal(arn: str) -> bool:
    return not any(character in arn for character in "*?$")


def _parts(arn: str) -> list[str]:
    parts = arn.split(":", ARN_PARTS - 1)
    return parts + ["*"] * (ARN_PARTS - len(parts))


def _matches(text: str, pattern: str, meter: Meter) -> bool:
    token = glob(pattern)
    if pattern in ("*", text) or isinstance(token, str):
        return pattern in ("*", text)
    return matches_any([(token,)], meter).matches(text, meter)


def _both(first: Conditions, second: Conditions) -> Conditions | None:
    """Returns conditions that hold only if both sets do, or None if no request could meet them."""
    merged = dict(first)
    for (operator, key), values in second.items():
        present = merged.setdefault((operator, key), values)
        twin = (f"{operator}{IF_EXISTS}", key)
        if "Not" in operator:
            merged[operator, key] = present | values
        elif present <= values or values <= present or not _may_overlap(operator):
            merged[operator, key] = present & values
        elif merged.setdefault(twin, values) != values:
            # A statement can use each operator only once per key. The IfExists form gives a second slot, and is
            # equivalent here because the first requires the key to exist. If that slot is taken too, only common values
            # are safe.
            merged[operator, key] = present & values
    return merged if all(merged.values()) else None


def _may_overlap(operator: str) -> bool:
    """Whether one request can match two different values of this condition operator, as with overlapping networks.
    False if the operator has no separate IfExists form."""
    return operator not in ("StringEquals", "Bool", "Null") and not operator.endswith(IF_EXISTS)


def _one_or_list(values: Iterable[str]) -> str | list[str]:
    listed = sorted(values)
    return listed[0] if len(listed) == 1 else listed
