"""The types of resource on which each action is authorised. Where a type isn't certain, an action fits more of them.

Source: Service Authorization Reference, "Actions, resources, and condition keys" for KMS, IAM, STS and Roles Anywhere.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from keycluster.cluster.policies import fold
from keycluster.cluster.policies.arns import PARTS
from keycluster.cluster.policies.budget import Meter
from keycluster.cluster.policies.elements import read_actions
from keycluster.cluster.schema.operation import Operation, Plane
from keycluster.cluster.schema.operations import OPERATIONS

_KEY: Final = "kms:key/"
"""A type is a service, and the start of the last part of its ARNs."""
_ALIAS: Final = "kms:alias/"
_IDENTITIES: Final = ("iam:", "sts:")
_ROLES_ANYWHERE: Final = "rolesanywhere:"
_SERVICES: Final = ("kms:", *_IDENTITIES, _ROLES_ANYWHERE)
_OF_CERTIFICATES: Final = tuple(f"{_ROLES_ANYWHERE}{noun}/" for noun in ("trust-anchor", "profile", "crl", "subject"))
_NOUNS: Final = {
    "User": ("iam:user/", "iam:root"),
    "Role": ("iam:role/",),
    "Group": ("iam:group/",),
    "InstanceProfile": ("iam:instance-profile/",),
}
_FIXED_START: Final = re.compile(r"[^*?$]*")


def _types(operation: Operation) -> tuple[str, ...]:
    """Returns no type if the action is authorised only on `*`."""
    service, _, name = operation.action.partition(":")
    if service == "kms":
        if name == "ListRetirableGrants":  # It is authorised on the retiring principal.
            return ("kms:", *_IDENTITIES)
        if operation.key_states is None or name == "ListAliases":
            return ()
        return (_KEY, _ALIAS) if name.endswith("Alias") else (_KEY,)
    if operation.action.startswith(_ROLES_ANYWHERE):
        if name == "CreateSession":  # Only a guardrail decides it.
            return _NOUNS["Role"]
        return () if name.startswith(("Create", "Import")) else _OF_CERTIFICATES
    named = tuple(one for noun, types in _NOUNS.items() if noun in name for one in types)
    return named if named and operation.is_aws else _IDENTITIES


_TYPES: Final = {
    fold(action): _types(operation)
    for operation in OPERATIONS.values()
    for action in (operation.action, operation.destination_action)
    if action and operation.plane is not Plane.OPERATOR and action.startswith(_SERVICES)
} | {"iam:passrole": _NOUNS["Role"]}
_KMS_ACTIONS: Final = tuple(action for action in _TYPES if action.startswith("kms:"))


def fit_together(actions: Sequence[str], resources: Sequence[str], meter: Meter) -> bool:
    """Whether a request, here or at AWS, could match one of each of these patterns. Raises OverBudget."""
    if "*" in resources or not all(fold(action).startswith(_SERVICES) for action in actions):
        return True
    tried: set[str] = set()
    for kind in (one for action in dict.fromkeys(map(fold, actions)) for one in _types_of(action, meter)):
        if kind not in tried and any(_may_be(resource, kind) for resource in resources):
            return True
        tried.add(kind)
    return False


def names_key(resource: str) -> bool:
    return resource == "*" or _may_be(resource, _KEY)


def _types_of(pattern: str, meter: Meter) -> Iterator[str]:
    if pattern in _TYPES:
        yield from _TYPES[pattern]
    elif pattern.startswith(_IDENTITIES):  # AWS has many more of their actions.
        yield from _IDENTITIES
    elif pattern.startswith(_ROLES_ANYWHERE):
        yield from (*_OF_CERTIFICATES, *_NOUNS["Role"])
    else:
        matcher = read_actions([pattern], meter)
        matched = [action for action in _KMS_ACTIONS if matcher.matches(action, meter)]
        yield from (one for action in matched for one in _TYPES[action]) if matched else ("kms:",)


def _may_be(resource: str, kind: str) -> bool:
    parts = resource.split(":", PARTS - 1)
    last = parts[-1] if len(parts) == PARTS else "*"  # The parser completes a short ARN with wildcards.
    start = "".join(_FIXED_START.findall(last)[:1])
    written = f"{parts[2]}:{start}"
    return written.startswith(kind) or (start != last and kind.startswith(written))
