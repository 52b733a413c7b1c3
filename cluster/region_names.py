"""The rule for a region's name. A region can't be renamed, so every API must accept each name that `init` does."""

import re
from typing import Final

REGION_NAME: Final = re.compile(r"^[a-z]([a-z0-9-]{0,30}[a-z0-9])?$", re.ASCII)
"""Validates all input, with `fullmatch`. It includes AWS's names, and others such as `frankfurt`. The limit
of 32 characters keeps the common names of the region's CAs within 64."""
REGION_NAME_RULE: Final = "at most 32 of a-z, 0-9 and -, starting with a letter and not ending with -"

STORED_REGION_NAME: Final = re.compile(r"[a-z0-9-]{1,32}", re.ASCII)
"""The superset that commands, messages and file names can hold. It is part of released formats, so it can't change."""
