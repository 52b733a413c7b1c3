"""What differs for tests if the request path is compiled."""

import pytest

from keycluster.node.api import IS_COMPILED

interpreted_only = pytest.mark.skipif(IS_COMPILED, reason="a compiled class can't be patched or inherited from")
