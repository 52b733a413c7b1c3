"""Skips tests that need SoftHSM if it isn't installed, and shortens polls and RSA key generation."""

import itertools
from collections import defaultdict
from functools import cache

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.token.tokens import softhsm_or_skip

NEED_SOFTHSM = {"softhsm_cluster", "softhsm_token", "empty_token", "faults"}


@cache
def _rsa_key(public_exponent: int, key_size: int, _number: int, generate=rsa.generate_private_key):
    return generate(public_exponent, key_size)


@pytest.fixture(autouse=True)
def cached_rsa_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reuses the RSA keys of earlier tests, because each rotation generates one. Within a test, all keys differ."""
    numbers = defaultdict(itertools.count)

    def next_key(public_exponent: int, key_size: int):
        return _rsa_key(public_exponent, key_size, next(numbers[key_size]))

    monkeypatch.setattr(rsa, "generate_private_key", next_key)


@pytest.fixture
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes members poll and dial each other within a fraction of a second."""
    monkeypatch.setattr("keycluster.node.hsm.state.peer_connections.ASK_AGAIN_S", 0.1)
    monkeypatch.setattr("keycluster.node.hsm.state.peer_connections.DIAL_AGAIN_LONGEST_S", 0.1)
    monkeypatch.setattr("keycluster.officer.client.POLL_S", 0.05)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips here, not in fixtures and tests, so that pytest says it in one line for all."""
    assert isinstance(item, pytest.Function)
    kind = item.callspec.params.get("kind") if hasattr(item, "callspec") else None
    if kind is TokenKind.PKCS11 or not NEED_SOFTHSM.isdisjoint(item.fixturenames):
        softhsm_or_skip()
