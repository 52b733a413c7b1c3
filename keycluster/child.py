"""The entry point of a node's child processes: `python -m keycluster.child NAME [ARGUMENT…]`.

pip replaces the code under a running node, whose next child then runs the next or the previous release. So this
module's name, the keys of `PROGRAMS` and the signature of `load_node` never change. The modules behind them may move.
"""

import runpy
import sys
from importlib import import_module
from os.path import exists

PROGRAMS = {
    "audit-lookup": "keycluster.trail.lookup.process",
    "audit-merge": "keycluster.trail.lookup.merge_process",
    "audit-packing": "keycluster.node.kms.audit.packing",
    "device-worker": "keycluster.node.hsm.token.device.worker",
    "kms-seal": "keycluster.cli.common.seal_kms_helper",
    "page-cache": "keycluster.node.common.system.page_cache",
    "pkcs11-seal": "keycluster.node.common.seals.pkcs11_helper",
    "private-key-check": "keycluster.node.kms.serving.private_key_check",
    "request-server": "keycluster.cli.request_server_process",
    "row-sums": "keycluster.node.common.system.row_sum_process",
    "token-worker": "keycluster.node.hsm.token.pkcs11.worker",
}
_NAMES = {module: name for name, module in PROGRAMS.items()}


def child_command(module: str) -> list[str]:
    """Returns the command line that runs a module in a child process."""
    # Release 0.8.0 lacks this file, and has the modules under their present names.
    words = [__name__, _NAMES[module]] if module in _NAMES and exists(__file__) else [module]
    return [sys.executable, "-P", "-m", *words]  # -P: don't import modules from the working directory.


def load_node(*, has_bucket: bool) -> None:
    """Imports the code of a KMS node's start. The S3 client is an optional package, which only a bucket needs."""
    for module in ("__main__", "node.main", "node.kms.daemon", *["node.common.object_stores.bucket"] * has_bucket):
        import_module(f"keycluster.{module}")


if __name__ == "__main__":
    runpy.run_module(PROGRAMS[sys.argv.pop(1)], run_name="__main__", alter_sys=True)
