"""Selects the test sizes: those that the docs promise (`make test-full`), or smaller ones that take a few minutes."""

import os

FULL = os.environ.get("KEYCLUSTER_TESTS") == "full"
