"""Definitions that `keycluster console` and `keycluster dev` share, without importing the console."""

from importlib.util import find_spec
from typing import Final

INSTALL_HINT: Final = "in Keycluster's source directory, run pip install '.[console]'"
LINK_CODE_VARIABLE: Final = "KEYCLUSTER_CONSOLE_LINK_CODE"
"""Passes the code of the login link from `dev` to its console. Other users could read an argument."""


def has_console_extra() -> bool:
    return all(find_spec(name) for name in ("starlette", "hypercorn", "jinja2"))
