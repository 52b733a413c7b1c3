"""Maps the field names and types of AWS's APIs to Python's."""

import re
from typing import Final

from tools.api import Api, list_element

_BUILT_IN: Final = {"string": "str", "blob": "bytes", "integer": "int", "boolean": "bool", "map": "dict[str, str]"}


def attribute_name(member: str) -> str:
    """Converts a field name to snake case: `KeyId` to `key_id`, and `AWSAccountId` to `aws_account_id`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", member).lower()


def plain_type(api: Api, type_name: str, *, sequence: str = "tuple[{}, ...]", ours: str = "{}") -> str:
    """Returns the Python type, without constraints.

    `sequence` is the format string for lists, and `ours` for the types that cluster/wire/ defines.
    """
    element = list_element(type_name)
    if element is not None:
        return sequence.format(plain_type(api, element, sequence=sequence, ours=ours))
    if type_name in api.types:
        return plain_type(api, api.types[type_name].kind, sequence=sequence, ours=ours)
    if type_name in _BUILT_IN:
        return _BUILT_IN[type_name]
    return ours.format("UnixSeconds" if type_name == "timestamp" else type_name)
