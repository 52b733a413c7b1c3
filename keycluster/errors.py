"""The public import path of `keycluster.client.errors`. Both names give the same module."""

import sys

from keycluster.client import errors as _errors
from keycluster.client.errors import *  # noqa: F403  # For type checkers.

sys.modules[__name__] = _errors
