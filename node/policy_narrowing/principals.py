"""Rewrites the principals of a policy after users were renamed, so that two policies use the same ARN for a user."""

import json
from collections.abc import Callable
from typing import Any


def with_renamed_principals(policy: str, rename: Callable[[str], str]) -> str:
    """Applies `rename` to each AWS principal. Returns `policy` itself if that changes nothing, or if it is malformed.

    ARNs in conditions are left alone, because a condition tests the name and doesn't follow a rename.
    """
    try:
        document, is_changed = json.loads(policy, parse_int=str, parse_float=str), False
        for statement in _listed(document["Statement"]):
            for element in (statement.get("Principal"), statement.get("NotPrincipal")):
                if isinstance(element, dict) and "AWS" in element:
                    old = _listed(element["AWS"])
                    if (new := [rename(arn) for arn in old]) != old:
                        element["AWS"], is_changed = new, True
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return policy
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False) if is_changed else policy


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
