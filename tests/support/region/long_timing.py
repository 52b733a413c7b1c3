"""Runs `keycluster dev` with other leases and election timeouts:

    python long_timing.py LEASE_MS ELECTION_MS keycluster dev …

`dev` writes them into each `node.toml`, so they also hold for a node that a test restarts.
"""

import runpy
import sys
from functools import partial

from keycluster.cli.dev import runner
from keycluster.cluster.types import MILLISECOND
from keycluster.node.kms.config import TimingConfig

if __name__ == "__main__":
    _, lease_ms, election_ms, *sys.argv = sys.argv
    timing = TimingConfig(lease_ns=int(lease_ms) * MILLISECOND, election_ns=int(election_ms) * MILLISECOND)
    runner.NodeConfig = partial(runner.NodeConfig, timing=timing)
    runpy.run_module(sys.argv[0], run_name="__main__")
