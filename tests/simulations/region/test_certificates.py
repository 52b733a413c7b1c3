"""Runs with logins by certificate are clean and repeatable, and find a revocation that doesn't take effect."""

import pytest

from keycluster.cluster.state_machine.roles_anywhere import logins, resources
from keycluster.cluster.types import SECOND
from keycluster.simulations import moments
from keycluster.simulations.region import certificates, run
from keycluster.simulations.runs import RunSpec, Simulator

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _in_every_run(monkeypatch):
    monkeypatch.setattr(certificates, "CHANCE", 1)


def calm_run():
    return run.run(RunSpec(Simulator.REGION, 1, 10 * SECOND, nodes=3, clients=1, operations_per_s=5, faults=()))


def findings():
    return " ".join(failure.message for failure in calm_run().failures if failure.checker == certificates.CHECKER)


def test_a_run_is_clean_and_follows_from_its_seed():
    first, second = calm_run(), calm_run()
    assert first.failures == []
    assert first.marks[moments.REVOKED_SESSION_CALLS.name]
    assert first.trace_sha256 == second.trace_sha256


def test_a_revocation_that_ends_no_session_is_found(monkeypatch):
    monkeypatch.setattr(resources, "_admitted", lambda _: set())
    assert "accepted a session" in findings()


def test_a_login_that_ignores_a_revocation_is_found(monkeypatch):
    def any_anchor(state, _region, _now, caller, body):
        return logins.ANCHORS.load(state, caller.account, body.certificate.anchor_arn.rpartition("/")[2])

    monkeypatch.setattr(logins, "_accepting_anchor", any_anchor)
    assert "log in, after its revocation" in findings()
