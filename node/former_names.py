"""Resolves the module names by which a running node of 0.7.0 starts its child processes.

pip replaces the code under a running node, whose next child then runs this release. Without these names, that node
couldn't pack or search its audit trail until its restart. Regions upgrade one release at a time, so 0.9.0 needs only
the two names in `node/kms/startup/program.py`.
"""

from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from typing import Final

MOVED: Final = {
    "keycluster.node.audit.packing": "keycluster.node.kms.audit.packing",
    "keycluster.node.audit_tools.lookup.merge_process": "keycluster.trail.lookup.merge_process",
    "keycluster.node.audit_tools.lookup.process": "keycluster.trail.lookup.process",
    "keycluster.node.daemon.kms": "keycluster.node.kms.daemon",
    "keycluster.node.object_stores.bucket": "keycluster.node.common.object_stores.bucket",
    "keycluster.node.operations.private_key_check": "keycluster.node.kms.serving.private_key_check",
    "keycluster.node.run": "keycluster.node.kms.run",
    "keycluster.node.seals.pkcs11_helper": "keycluster.node.common.seals.pkcs11_helper",
    "keycluster.node.system.page_cache": "keycluster.node.common.system.page_cache",
    "keycluster.node.system.row_sum_process": "keycluster.node.common.system.row_sum_process",
}


class FormerNames:
    """The last finder of `sys.meta_path`, so Python asks it only for modules that don't exist."""

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        if name in MOVED and (moved := find_spec(MOVED[name])):
            return spec_from_file_location(name, moved.origin)
        is_parent = any(former.startswith(f"{name}.") for former in MOVED)
        return ModuleSpec(name, None, is_package=True) if is_parent else None
