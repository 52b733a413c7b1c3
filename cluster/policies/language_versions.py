"""Translates statements to the current version of the policy language, so that two policies' can be combined."""

from typing import Any, Final

from keycluster.cluster.policies.document import CURRENT
from keycluster.cluster.wire.policy_statements import document_of

_WITH_VARIABLES: Final = ("Resource", "NotResource", "Condition")


def current_statements(text: str) -> list[dict[str, Any]]:
    """Returns a valid policy's statements as JSON values, which mean the same in a policy of version `CURRENT`."""
    document = document_of(text)
    listed: list[dict[str, Any]] = document["Statement"]
    if document.get("Version") != CURRENT:
        listed = [one | {name: _escaped(one[name]) for name in one.keys() & _WITH_VARIABLES} for one in listed]
    return listed


def _escaped(element: Any) -> Any:
    """Keeps `${` literal when an element moves to the version of the policy language that has variables."""
    if isinstance(element, dict):
        return {name: _escaped(value) for name, value in element.items()}
    if isinstance(element, list):
        return [_escaped(value) for value in element]
    return element.replace("${", "${$}{") if isinstance(element, str) else element
