"""`keycluster`, which dies in `hsm rotate` once the first member has its new certificate.

Like `fill.py`, it is run by the release's own interpreter. It exits with status 0 only at that point.
"""

import os
import sys

from keycluster.cli.main import main
from keycluster.officer import rotation

continue_at = rotation._continue_at


async def continue_and_die(*arguments) -> str:
    if failure := await continue_at(*arguments):
        return failure
    os._exit(0)


if __name__ == "__main__":
    rotation._continue_at = continue_and_die
    main()
    sys.exit("the rotation was not interrupted")
