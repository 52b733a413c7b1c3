"""Keeps unused packages out of the processes that hold keys (security.md, "Code that runs beside the keys")."""

import sys
from typing import Any, Final

UNUSED_PACKAGES: Final = ("rich", "colorama", "better_exceptions", "greenlet")
"""structlog imports each of these if it is installed, and works without them."""


def exclude_unused_packages() -> None:
    """Makes later imports of `UNUSED_PACKAGES` fail. Call it before structlog is imported."""
    modules: dict[str, Any] = sys.modules
    for name in UNUSED_PACKAGES:
        modules.setdefault(name, None)
