"""Tells the release that this process runs from the one that is installed."""

import sys
from pathlib import Path
from typing import Final
lazy from importlib.metadata import distributions, version

from keycluster.node.common.system.commit import running_commit, stamped_commit

PACKAGE_DIRECTORY: Final = Path("/usr/lib/keycluster")
"""The Debian package and the tarball keep each release that is in use below `releases`. The link `current` leads to
the one that was installed last."""
COMPONENTS: Final = Path(sys.prefix, "components.json")
"""Lists Python and its libraries, if this process runs from a *tree*: the content of the package, tarball or image."""


def is_packaged() -> bool:
    """Whether this process runs from a tree that the Debian package or the tarball has installed."""
    return Path(sys.prefix).is_relative_to(PACKAGE_DIRECTORY)


def build_on_disk() -> str:
    """Returns the version and, if the build recorded it, the commit of the code that an import would load. Blocking."""
    return " ".join(filter(None, (version("keycluster"), stamped_commit())))


def installed_release() -> str | None:
    """Returns the release that a restart would run, or None if there is none. Blocking."""
    current = PACKAGE_DIRECTORY / "current"
    path = [str(one) for one in current.resolve().glob("lib/*/site-packages")] if is_packaged() else sys.path
    release = next((found.version for found in distributions(name="keycluster", path=path)), None)
    # A package with the same version may have newer dependencies, and a wheel may come from another commit.
    is_replaced = is_packaged() and current.resolve() != Path(sys.prefix).resolve()
    is_replaced |= stamped_commit() not in (None, running_commit())
    return f"{release} from a new package" if release and is_replaced else release
