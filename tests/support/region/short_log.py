"""Runs `keycluster` with a log that keeps few entries, so that a member needs a snapshot after it missed some hundred:

    PYTHON tests/support/region/short_log.py node run --config FILE

Works with the released version too.
"""

import sys
from importlib import import_module

from keycluster.cli.main import main

KEPT, KEPT_LONGEST, SLACK = 64, 256, 16

if __name__ == "__main__":
    try:
        driver = import_module("keycluster.node.kms.upkeep.consensus.raft_driver")
    except ImportError:  # The released version uses another module name.
        driver = import_module("keycluster.node.consensus.raft_driver")
    for name, entries in (("kept", KEPT), ("kept_longest", KEPT_LONGEST), ("slack", SLACK)):
        # The object is frozen, and already bound as a default argument.
        object.__setattr__(driver.DEFAULT_RETENTION, name, entries)
    sys.exit(main())
