"""A request server's process (`node/kms/processes/daemon.py`): RELEASE LOG_LEVEL LOG_FORMAT INHERITANCE.

Another release may have been installed since the node started, so every release takes the release first.
"""

import sys

from keycluster.node.kms.processes.daemon import main

if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
