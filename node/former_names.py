"""Resolves the two modules that a running node of release 0.8.0 imports to try the installed program.

Later releases use `keycluster/child.py`, so this file goes once 0.8.0 is no longer the previous release.
"""

from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from typing import Final

MOVED: Final = {
    "keycluster.node.daemon.kms": "keycluster.node.kms.daemon",
    "keycluster.node.object_stores.bucket": "keycluster.node.common.object_stores.bucket",
}


class FormerNames:
    """The last finder of `sys.meta_path`, so Python asks it only for modules that don't exist."""

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        if name in MOVED and (moved := find_spec(MOVED[name])):
            return spec_from_file_location(name, moved.origin)
        is_parent = any(former.startswith(f"{name}.") for former in MOVED)
        return ModuleSpec(name, None, is_package=True) if is_parent else None
