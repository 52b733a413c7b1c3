"""Recognises mistyped actions. A policy may have any action, as at AWS, so a mistyped Deny silently denies nothing."""

from difflib import get_close_matches
from typing import Final

from keycluster.cluster.policies.budget import READ_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.elements import read_actions
from keycluster.cluster.schema.operations import OPERATIONS

ACTIONS: Final = frozenset(
    action for one in OPERATIONS.values() for action in (one.action, one.destination_action) if action
)
_BY_LOWER_CASE: Final = {action.lower(): action for action in (*sorted(ACTIONS), "kms:SynchronizeMultiRegionKey")}
"""AWS's policies also name the action with which it synchronises replicas."""


def is_mistyped(pattern: str) -> bool:
    """Whether an element of Action matches no KMS action. Other services have many actions that a region lacks."""
    if not pattern.lower().startswith("kms:"):
        return False
    meter = Meter(READ_STEPS_MAX)
    try:
        matcher = read_actions([pattern], meter)
        return not any(matcher.matches(action, meter) for action in _BY_LOWER_CASE)
    except OverBudget:
        return False


def suggestion(action: str) -> str:
    """Returns a clause that names the most similar action, or ""."""
    similar = get_close_matches(action[:100].lower(), _BY_LOWER_CASE, n=1, cutoff=0.8)
    return f" (did you mean {_BY_LOWER_CASE[similar[0]]}?)" if similar else ""
