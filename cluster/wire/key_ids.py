"""The two forms of a key's id."""

import re
from typing import Final

MULTI_REGION_PREFIX: Final = "mrk-"
MULTI_REGION_PATTERN: Final = re.compile(MULTI_REGION_PREFIX + "[0-9a-f]{32}")
UUID_PATTERN: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
KEY_ID_PATTERN: Final = re.compile(f"(?:{UUID_PATTERN.pattern}|{MULTI_REGION_PATTERN.pattern})")


def is_key_id(text: str) -> bool:
    return KEY_ID_PATTERN.fullmatch(text) is not None


def is_multi_region(key: str) -> bool:
    """Whether a key's id or ARN is that of a multi-Region key. An alias doesn't show that."""
    return key.rpartition(":key/")[2].startswith(MULTI_REGION_PREFIX)
