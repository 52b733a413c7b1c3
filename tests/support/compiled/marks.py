"""Pytest marks for tests that are affected by compiling the request path."""

import pytest

from keycluster.node.api import IS_COMPILED

interpreted_only = pytest.mark.inapplicable_if(
    IS_COMPILED, reason="a compiled class can't be patched or inherited from"
)
