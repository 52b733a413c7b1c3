"""Runs the CLI in a process whose memory its parent may read: `python readable.py dev …`."""

import runpy

from keycluster.node.common.system import hardening

if __name__ == "__main__":
    hardening._forbid_core_dumps = lambda: None
    runpy.run_module("keycluster", run_name="__main__")
