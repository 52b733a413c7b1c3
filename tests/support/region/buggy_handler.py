"""Runs `keycluster` with a bug at the end of a command's handler:

PYTHON tests/support/region/buggy_handler.py COMMAND node run --config FILE
"""

import sys

from keycluster.cli.main import main
from keycluster.cluster.state_machine.registry import HANDLERS

if __name__ == "__main__":
    name = sys.argv.pop(1)
    command = next(command for command in HANDLERS if command.__name__ == name)
    handler = HANDLERS[command]

    def buggy(transition, body):
        handler(transition, body)
        raise IndexError("planted")

    HANDLERS[command] = buggy
    sys.exit(main())
