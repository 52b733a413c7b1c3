"""Recognises mistyped actions. A policy may have any action, as at AWS, so a mistyped Deny silently denies nothing."""

from difflib import get_close_matches
from functools import cache
from typing import Final

from keycluster.cluster.policies.budget import READ_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.elements import read_actions
from keycluster.cluster.schema.operations import OPERATIONS

ACTIONS: Final = frozenset(
    action for one in OPERATIONS.values() for action in (one.action, one.destination_action) if action
)
_WITHOUT_OPERATION: Final = ("iam:PassRole", "sts:TagSession", "kms:SynchronizeMultiRegionKey")
"""AWS's policies name the last one, with which it synchronises replicas."""
_BY_LOWER_CASE: Final = {action.lower(): action for action in (*sorted(ACTIONS), *_WITHOUT_OPERATION)}


def is_mistyped(pattern: str) -> bool:
    """Whether an element of Action matches no action, and is KMS's or differs from an action by one typo.

    Other services have many actions that a region lacks, and a policy from AWS may name them.
    """
    if not pattern.lower().startswith("kms:") and _near_actions().isdisjoint(_shortened(pattern.lower())):
        return False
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
def _near_actions() -> frozenset[str]:
    return frozenset(each for action in _BY_LOWER_CASE for each in _shortened(action))


def suggestion(action: str) -> str:
    """Returns a clause that names the most similar action, or ""."""
    similar = get_close_matches(action[:100].lower(), _BY_LOWER_CASE, n=1, cutoff=0.8)
    return f" (did you mean {_BY_LOWER_CASE[similar[0]]}?)" if similar else ""
