"""The name by which a node starts a request server process (`node/kms/processes/daemon.py`).

    python -m keycluster.cli.request_server_process RELEASE LOG_LEVEL LOG_FORMAT INHERITANCE

Another release may have been installed since the node started. So every release must have this module, and take the
release as its first argument.
"""

import sys

from keycluster.node.kms.processes.daemon import main

if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
