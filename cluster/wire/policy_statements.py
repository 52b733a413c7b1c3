"""Reads a policy's statements as plain JSON, for code that needs their text. `policies/document.py` validates them."""

import json
from typing import Any


def listed(element: Any) -> list[Any]:
    """An element of a policy is one value, or a list of values."""
    return element if isinstance(element, list) else [element]


def document_of(policy: str) -> dict[str, Any]:
    """Decodes a valid policy. Numbers stay as they were written, and `Statement` is always a list."""
    document: dict[str, Any] = json.loads(policy, parse_int=str, parse_float=str)
    return document | {"Statement": listed(document["Statement"])}


def statements_of(policy: str) -> list[dict[str, Any]]:
    statements: list[dict[str, Any]] = document_of(policy)["Statement"]
    return statements
