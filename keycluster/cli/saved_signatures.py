"""Reads a signature or a MAC as people save it: as bytes, in Base64 or hex, or in the JSON that --json prints.

The forms can't be mistaken for each other in practice: the shortest MAC has 28 random bytes, which read as Base64 once
in 2^55 times. And a wrong reading can only make a check fail.
"""

import base64
import json
import re
from typing import Final, NamedTuple

from keycluster.cluster.text import read_text

_HEX: Final = re.compile(r"(?:0x)?((?:[0-9a-fA-F]{2})+)")
_FROM_URL_SAFE: Final = str.maketrans("-_", "+/")


class SavedSignature(NamedTuple):
    content: bytes
    algorithm: str | None = None
    """What JSON says beside it. The key that JSON names is never taken: whoever forges a signature would choose it."""


def read_saved(content: bytes, *, member: str, algorithm_member: str) -> SavedSignature:
    """The members are those of AWS's answer. Raises ValueError for JSON that hasn't the first."""
    try:
        text = read_text(content).strip()
        answer = json.loads(text) if text.startswith("{") else None
    except (ValueError, RecursionError):
        return SavedSignature(content)
    if answer is None:
        return SavedSignature(_decoded(text.strip('"')) or content)  # The AWS CLI's --query leaves the quotes.
    found, algorithm = answer.get(member), answer.get(algorithm_member)
    decoded = _decoded(found) if isinstance(found, str) else None
    if not decoded:
        raise ValueError(f"the JSON has no {member} in Base64")
    return SavedSignature(decoded, algorithm if isinstance(algorithm, str) else None)


def _decoded(text: str) -> bytes | None:
    joined = "".join(text.split())
    if digits := _HEX.fullmatch(joined):
        return bytes.fromhex(digits[1])
    try:
        return base64.b64decode(joined.translate(_FROM_URL_SAFE) + "=" * (-len(joined) % 4), validate=True)
    except ValueError:
        return None
