"""Lowers Argon2's cost in this process. A real hash takes 64 MiB, and seconds on a busy machine."""

import pytest

from keycluster.node.hsm import passwords
from keycluster.node.seals import sealing


def use_cheap_argon2(monkeypatch: pytest.MonkeyPatch) -> None:
    """The parameters aren't stored, so other processes can neither verify these hashes nor open these seals."""
    for module in (passwords, sealing):
        monkeypatch.setattr(module, "ARGON2_MEMORY_KIB", 8)
        monkeypatch.setattr(module, "ARGON2_ITERATIONS", 1)
        monkeypatch.setattr(module, "ARGON2_LANES", 1)
