"""`keycluster test bench --peers` with the real Vault."""

import json
import os
import ssl
from pathlib import Path
from unittest import mock

import pytest

from keycluster.cli.main import main
from keycluster.simulations.benchmarks import command_peers, emulators, servers
from keycluster.simulations.benchmarks.http_load import send_for
from keycluster.simulations.benchmarks.peers import LOADS
from keycluster.simulations.benchmarks.reconnection import RECONNECTIONS
from tests.support.programs import program


@pytest.fixture
def rounds(monkeypatch) -> list[tuple[int, int]]:
    """The numbers of TLS handshakes and of responses in each round of a rate's measurement, warm-ups included."""
    counts = []
    wrap_socket = ssl.SSLContext.wrap_socket

    def counted(load, seconds):
        with mock.patch.object(ssl.SSLContext, "wrap_socket", autospec=True, side_effect=wrap_socket) as handshakes:
            responses = send_for(load, seconds)
        if load.tls is not None:  # The command goes on to a comparison with emulators, without TLS.
            counts.append((handshakes.call_count, responses))
        return responses

    monkeypatch.setattr(servers, "send_for", counted)
    return counts


@pytest.mark.timeout(400)
def test_every_load_runs_on_both_servers(monkeypatch, capsys, rounds) -> None:
    folders = [str(Path(one).parent) for one in (program("vault"), program("age"))]
    monkeypatch.setenv("PATH", os.pathsep.join([*folders, os.environ["PATH"]]))
    monkeypatch.setattr(command_peers, "FILE_BYTES", {"2 MiB": 2 << 20})
    monkeypatch.setattr(emulators, "EMULATORS", ())
    assert main(["test", "bench", "--peers", "--seconds", "0.2", "--rounds", "1", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    rows, latencies = result["vault"], result["vault_latency"]
    assert [row["load"] for row in latencies] == [load.name for load in RECONNECTIONS]
    for row in latencies:
        assert row["ratio"] == pytest.approx(row["keycluster_p99_ms"] / row["vault_p99_ms"])
    assert [row["load"] for row in rows] == [load.name for load in LOADS]
    for row in rows:
        assert row["ratio"] == pytest.approx(row["keycluster"]["per_s"] / row["vault"]["per_s"])
    assert len(result["vault_python"]) == 3
    for row in result["vault_python"]:
        assert row["ratio"] == pytest.approx(row["per_s"] / row["baseline_per_s"])
    assert [row["server"] for row in result["vault_outage"]] == ["Keycluster", "Vault"]
    assert [row["peer"] for row in result["commands"]] == ["Vault"] * 3 + ["age"] * 2 + [command_peers.SDK] * 2
    for row in result["commands"]:
        assert row["ratio"] == pytest.approx(row["peer_cost"]["wall_s"] / row["keycluster"]["wall_s"])
    loads = [load for load in LOADS for _ in range(4)]  # A warm-up and one round, on each of two servers.
    for load, (handshakes, responses) in zip(loads, rounds, strict=True):
        assert handshakes == (responses if "new TLS connection" in load.name else load.connections), load.name
