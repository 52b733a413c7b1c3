"""Lowers Argon2's cost in this process. A real hash takes 64 MiB, and seconds on a busy machine."""

import pytest

from keycluster.node.common.seals import sealing
from keycluster.node.hsm import passwords


def use_cheap_argon2(monkeypatch: pytest.MonkeyPatch) -> None:
    """The parameters aren't stored, so other processes can neither verify these hashes nor open these seals."""
    for module in (passwords, sealing):
        monkeypatch.setattr(module, "ARGON2_MEMORY_KIB", 8)
        monkeypatch.setattr(module, "ARGON2_ITERATIONS", 1)
        monkeypatch.setattr(module, "ARGON2_LANES", 1)


@pytest.fixture(autouse=True)
def cheap_argon2(request: pytest.FixtureRequest):
    """Implements the marker `real_argon2` for the directories whose conftest.py imports it."""
    with pytest.MonkeyPatch.context() as patch:  # Not the test's own, which it may undo.
        if request.node.get_closest_marker("real_argon2") is None:
            use_cheap_argon2(patch)
        yield
