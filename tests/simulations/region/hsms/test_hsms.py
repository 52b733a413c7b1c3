"""Runs with a tenant's HSM nodes and a custom key store have no findings, and can detect bugs."""

from dataclasses import replace
from uuid import UUID

import pytest

from keycluster.cluster.types import SECOND
from keycluster.node.hsm import keys
from keycluster.simulations.checkers.history import History, ok
from keycluster.simulations.region import run as region_run
from keycluster.simulations.region.checks.key_stores import look_at_copies
from keycluster.simulations.region.hsms import faults
from keycluster.simulations.region.run import run
from keycluster.simulations.runs import RunSpec, Simulator
from keycluster.simulations.workload.plan import KEY_STORE, STEPS

KEY = UUID(int=7)
SPEC = RunSpec(Simulator.REGION, 7, 4 * SECOND, operations_per_s=20.0)


@pytest.fixture(autouse=True)
def always_hsms(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes clients use the store more than usual, so that a short run exercises it."""
    monkeypatch.setattr(region_run, "HSMS_CHANCE", 1.0)
    monkeypatch.setitem(STEPS, KEY_STORE, 20.0)


@pytest.mark.nightly
def test_run_without_faults_uses_keys_in_hsms() -> None:
    """The store is connected, disconnected and connected, and its keys are used."""
    report = run(replace(SPEC, kinds=()))
    assert report.failures == []
    assert report.operations["DisconnectCustomKeyStore ok"]
    assert report.operations["ConnectCustomKeyStore ok"] > 1


@pytest.mark.nightly
def test_run_with_faults_finds_nothing() -> None:
    """HSM nodes crash too, and one may be lost. The same seed gives the same run."""
    report = run(SPEC)
    assert report.failures == []
    assert run(SPEC).trace_sha256 == report.trace_sha256


@pytest.mark.nightly
def test_key_with_one_copy_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bug: HSM nodes acknowledge a key as soon as they have it, while the others are mostly down."""
    monkeypatch.setattr(keys, "AZS_MIN", 1)
    monkeypatch.setattr(faults, "WELL_S", (0.1, 0.3))
    report = run(SPEC)
    assert "key-stores" in {failure.checker for failure in report.failures}


@pytest.mark.parametrize(("kept", "copies"), [((5, 5), 2), ((5, 11), 1), ((5, None), 1)])
def test_copies_count_from_the_moment_they_are_on_disk(kept: tuple[int | None, ...], copies: int) -> None:
    """A copy stored after the response is too late."""
    history, found = History(), list[str]()
    call = history.begin(1, "c1", "CreateKey", None, {})
    metadata = {"KeyId": str(KEY), "CustomKeyStoreId": "cks-1"}
    history.end(call, 10, ok({"KeyMetadata": metadata}))
    hsms = [(az, {} if at is None else {KEY.bytes: at}) for az, at in zip("ab", kept, strict=True)]
    look_at_copies(history, hsms, lambda _checker, message: found.append(message))
    assert len(found) == (copies < 2)
