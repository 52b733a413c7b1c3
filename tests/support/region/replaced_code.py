"""Runs an earlier release whose child processes run another Python's code, as after an upgrade with pip:

RELEASED_PYTHON tests/support/region/replaced_code.py PYTHON node run --config FILE
"""

import sys

from keycluster.cli.main import main

if __name__ == "__main__":
    sys.executable = sys.argv.pop(1)
    sys.exit(main())
