"""The size of the tests: small, or with `KEYCLUSTER_TESTS=full` as large as the docs promise.

It never decides whether a test runs. Markers do that (`tiers.py`).
"""

import os

FULL = os.environ.get("KEYCLUSTER_TESTS") == "full"
