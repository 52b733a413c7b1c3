"""`keycluster bench --peers` with the real Vault."""

import json
import os
from pathlib import Path

import pytest

from keycluster.cli.main import main
from keycluster.simulations.benchmarks import emulators
from keycluster.simulations.benchmarks.peers import LOADS
from keycluster.simulations.benchmarks.reconnection import RECONNECTIONS
from tests.support.programs import program


def test_every_load_runs_on_both_servers(monkeypatch, capsys) -> None:
    monkeypatch.setenv("PATH", f"{Path(program('vault')).parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(emulators, "EMULATORS", ())
    assert main(["bench", "--peers", "--seconds", "0.2", "--rounds", "1", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    rows, latencies = result["vault"], result["vault_latency"]
    assert [row["load"] for row in latencies] == [load.name for load in RECONNECTIONS]
    for row in latencies:
        assert row["ratio"] == pytest.approx(row["keycluster_p99_ms"] / row["vault_p99_ms"])
    assert [row["load"] for row in rows] == [load.name for load in LOADS]
    for row in rows:
        assert row["ratio"] == pytest.approx(row["keycluster"]["per_s"] / row["vault"]["per_s"])
    kept, reconnecting = rows[0], rows[4]
    for server in ("keycluster", "vault"):
        assert reconnecting[server]["load_us"] > 2 * kept[server]["load_us"], "each request has a handshake"
