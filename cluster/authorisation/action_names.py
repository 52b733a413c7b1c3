"""Recognises mistyped actions. A policy may have any other action, as at AWS."""

from difflib import get_close_matches
from functools import cache
from typing import Final

from keycluster.cluster.policies.budget import READ_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.elements import read_actions
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS

ACTIONS: Final = frozenset(
    action for one in OPERATIONS.values() for action in (one.action, one.destination_action) if action
)
_WITHOUT_OPERATION: Final = (
    "iam:PassRole",
    "sts:SetSourceIdentity",
    "sts:TagSession",
    "cloudtrail:DescribeTrails",
    "cloudtrail:ListPublicKeys",
)
_ONLY_AT_AWS: Final = "kms:SynchronizeMultiRegionKey"
"""AWS's policies name it. AWS synchronises replicas with it."""
_BY_LOWER_CASE: Final = {action.lower(): action for action in (*sorted(ACTIONS), *_WITHOUT_OPERATION, _ONLY_AT_AWS)}
_UNGUARDED: Final = ("sts:GetCallerIdentity", "ListNodes", "SimulateRequests")
"""No policy decides these. Clients need two to connect, and each request of a dry run is decided by itself."""
GUARDED_ACTIONS: Final = tuple(
    sorted(
        {action.lower() for action in _WITHOUT_OPERATION}
        | {
            action.lower()
            for one in OPERATIONS.values()
            if one.plane is not Plane.OPERATOR and one.name not in _UNGUARDED
            for action in (one.action, one.destination_action)
            if action
        }
    )
)
"""The actions that a guardrail can deny, in lower case."""
_SIMILAR_SERVICES: Final = frozenset({"dms", "fms", "oam", "ram", "ses", "sms", "sns", "sqs", "tax", "wam"})
"""AWS's services whose prefix is one edit from one of a region's. `fms:TagResource` exists, for example."""
_COMMON_STEM: Final = "kms:ReEncrypt"
_PATTERN_CHARACTERS_MAX: Final = 100


def proper_case(action: str) -> str:
    """Returns AWS's spelling of one of `GUARDED_ACTIONS`."""
    return _BY_LOWER_CASE[action]


def intended_action(pattern: str) -> str:
    """Returns the action that is one edit from an element of Action that matches none, or "".

    An edit adds, drops or replaces a character, or swaps two neighbours. KMS's may end with `*`.
    """
    lower = pattern.lower()
    stem = lower.removesuffix("*") if lower.startswith("kms:") else lower  # `iam:TagSer*` has actions at AWS.
    if len(stem) > _PATTERN_CHARACTERS_MAX or "*" in stem or "?" in stem or stem in _BY_LOWER_CASE:
        return ""
    if stem.partition(":")[0] in _SIMILAR_SERVICES:
        return ""
    near, star = _near_actions(), lower[len(stem) :]
    similar = sorted({action for each in _shortened(stem) for action in near.get(each, ())})
    if not similar or (star and any(action.startswith(stem) for action in _BY_LOWER_CASE)):
        return ""
    found = (action for action in similar if _is_one_edit(stem, action.lower()) and (star or action != _COMMON_STEM))
    return next((action + star for action in found), "")


def _is_one_edit(typed: str, real: str) -> bool:
    same = next((at for at, (a, b) in enumerate(zip(typed, real, strict=False)) if a != b), min(len(typed), len(real)))
    left, right = typed[same:], real[same:]
    is_swap = left[:2] == right[1::-1] and left[2:] == right[2:]
    return left != right and (left[1:] in (right, right[1:]) or left == right[1:] or is_swap)


def is_mistyped(pattern: str) -> bool:
    """Whether an element of Action matches no action, and is KMS's or differs from an action by one typo.

    Other services have many actions that a region lacks, and a policy from AWS may name them.
    """
    if not pattern.lower().startswith("kms:"):
        return bool(intended_action(pattern))
    meter = Meter(READ_STEPS_MAX)
    try:
        matcher = read_actions([pattern], meter)
        return not any(matcher.matches(action, meter) for action in _BY_LOWER_CASE)
    except OverBudget:
        return False


def _shortened(text: str) -> set[str]:
    """Two texts have one of these in common if a character was added, dropped, replaced or moved."""
    return {text[:place] + text[place + 1 :] for place in range(len(text) + 1)}


@cache
def _near_actions() -> dict[str, list[str]]:
    near: dict[str, list[str]] = {}
    for action in (*_BY_LOWER_CASE.values(), _COMMON_STEM):
        for each in _shortened(action.lower()):
            near.setdefault(each, []).append(action)
    return near


def suggestion(action: str) -> str:
    """Returns a clause that names the most similar action, or ""."""
    similar = get_close_matches(action[:100].lower(), _BY_LOWER_CASE, n=1, cutoff=0.8)
    return f" (did you mean {_BY_LOWER_CASE[similar[0]]}?)" if similar else ""
