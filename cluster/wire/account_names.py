"""The rule for accounts' names."""

import re
from typing import Final

ACCOUNT_NAME: Final = r"^[a-z0-9][a-z0-9._-]{0,62}$"


def looks_like_id(text: str) -> bool:
    """AWS's console writes an account's id with hyphens."""
    return text.replace("-", "").isdigit()


def is_account_name(text: str) -> bool:
    return re.fullmatch(ACCOUNT_NAME, text) is not None and not looks_like_id(text)
