"""Derives invalid values from botocore's models, and checks that botocore parses all of a response."""

import json
import re
from typing import Any
from xml.etree import ElementTree

Names = set[str]


def illegal(shape: Any) -> Any:
    """Returns a value that violates one of the shape's constraints or, if it has none, has the wrong type."""
    match shape.type_name:
        case "string":
            texts = ("", "x" * (shape.metadata.get("max", 0) + 1), "no such value", "\N{HEAVY CHECK MARK}")
            return next((text for text in texts if not _is_legal_text(shape, text)), 7)
        case "blob":
            return bytes(shape.metadata["max"] + 1)
        case "integer":
            return shape.metadata["max"] + 1
        case "timestamp":  # botocore only sends numbers here, so use one that no request may have.
            return -1
        case "boolean":
            return "perhaps"
        case "list":
            return [illegal(shape.member)]
        case "map":
            return {"name": 7}
        case "structure":
            return {name: illegal(member) for name, member in shape.members.items()}
    raise NotImplementedError(shape.type_name)


def _is_legal_text(shape: Any, text: str) -> bool:
    """Java's patterns, as the models have them, mean the same in Python but for classes like `\\p{L}`: whatever has
    one of these is taken for legal."""
    known = shape.metadata
    pattern = known.get("pattern", "")
    return (
        known.get("min", 0) <= len(text) <= known.get("max", len(text))
        and (not shape.enum or text in shape.enum)
        and ("\\p{" in pattern or re.search(pattern, text) is not None)
    )


def check_answer(http_response: Any, parsed: dict[str, Any], model: Any, **_: Any) -> None:
    """Handles botocore's `after-call` event. Fails if a response has a field that botocore ignores, or if an error
    lacks the fields that programs rely on."""
    assert parsed["ResponseMetadata"]["RequestId"]
    if http_response.status_code >= 300:
        assert parsed["Error"]["Code"]
        assert http_response.status_code < 500
        return
    sent = (
        _names_in_xml(http_response.content, model.name)
        if model.service_model.protocol == "query"
        else _names(json.loads(http_response.content or b"{}"))
    )
    assert sent <= _names(parsed), (model.name, sent)


def _names(value: Any) -> Names:
    if isinstance(value, dict):
        return set(value).union(*map(_names, value.values()))
    return set().union(*map(_names, value)) if isinstance(value, list) else set()


def _names_in_xml(content: bytes, operation: str) -> Names:
    names = {element.tag.rpartition("}")[2] for element in ElementTree.fromstring(content).iter()}
    return names - {f"{operation}Response", f"{operation}Result", "member"}
