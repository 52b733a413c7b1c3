"""Whether tests run with the numbers that the docs promise (`make test-full`), or with those that fit a few minutes."""

import os

FULL = os.environ.get("KEYCLUSTER_TESTS") == "full"
