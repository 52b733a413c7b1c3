"""Runs in which a database of a running node is damaged."""

import pytest

from keycluster.cluster.crypto.blob import BlobKey
from keycluster.cluster.wire.errors import KeyUnavailableException
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.region.run import run
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL

HIDES_SESSION_POLICY = 64
"""A seed that lowers the count of rows on the page with the sessions' policies."""
ARCHIVES_A_WRONG_DIGEST = 2033
"""A seed whose damaged leader archives a wrong digest, just before a point that the run restores."""
SLOW = [pytest.param(seed, marks=pytest.mark.slow) for seed in (HIDES_SESSION_POLICY, ARCHIVES_A_WRONG_DIGEST)]
NIGHTLY = [pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 201 if FULL else 6)]


def run_with_damage(seed):
    return run(RunSpec(Simulator.REGION, seed, Simulator.REGION.time_ns, kinds=(FaultKind.LIVE_DAMAGE,)))


@pytest.mark.parametrize("seed", [*SLOW, *NIGHTLY])
def test_one_bad_disk_harms_only_its_own_node(seed):
    report = run_with_damage(seed)
    assert report.failures == []
    assert report.faults == {"live-damage": 1}


@pytest.mark.slow
def test_nodes_that_run_but_no_longer_encrypt_are_found(monkeypatch):
    """With no ciphertext to decrypt, the archive's check would pass."""

    def refuse(*_arguments):
        raise KeyUnavailableException("planted")

    monkeypatch.setattr(BlobKey, "encrypt", refuse)
    messages = [failure.message for failure in run_with_damage(HIDES_SESSION_POLICY).failures]
    assert len(messages) == 2
    assert all("doesn't encrypt, although its disk is intact" in message for message in messages)
