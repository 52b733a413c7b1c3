"""Skips tests that need SoftHSM if it isn't installed."""

import pytest

from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.token.tokens import softhsm_or_skip

NEED_SOFTHSM = {"softhsm_cluster", "softhsm_token", "empty_token", "faults"}


@pytest.fixture
def quick_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes members poll and dial each other within a fraction of a second."""
    monkeypatch.setattr("keycluster.node.hsm.state.peer_connections.ASK_AGAIN_S", 0.1)
    monkeypatch.setattr("keycluster.node.hsm.state.peer_connections.DIAL_AGAIN_LONGEST_S", 0.1)
    monkeypatch.setattr("keycluster.node.hsm.officer.client.POLL_S", 0.05)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips here, not in fixtures and tests, so that pytest says it in one line for all."""
    assert isinstance(item, pytest.Function)
    kind = item.callspec.params.get("kind") if hasattr(item, "callspec") else None
    if kind is TokenKind.PKCS11 or not NEED_SOFTHSM.isdisjoint(item.fixturenames):
        softhsm_or_skip()
