"""`keycluster hsm`: the officer creates, maintains and destroys a cluster."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.node.hsm.node_processes import CONFIG
from tests.support.ports import free_address
from tests.support.processes import start_node
from tests.support.waiting import wait_for

COMMAND = [sys.executable, "-m", "keycluster", "hsm"]


def officer(folder: Path, *words: str, status: int = 0) -> Any:
    """Returns the command's JSON output, or its error."""
    options = ["--tenant", "tenant", "--passphrase-file", "passphrase", "--json"]
    done = subprocess.run([*COMMAND, *words, *options], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stderr
    text = done.stdout or done.stderr
    return [json.loads(line) for line in text.splitlines()] if words[0] == "log" else json.loads(text)


@contextmanager
def node(folder: Path, name: str) -> Iterator[None]:
    with start_node(f"{name}.toml", is_hsm=True, log=folder / f"{name}.out", cwd=folder) as process:
        process.wait_for_line("is up")
        yield
        assert process.stop() == 0


def begin(folder: Path) -> dict[str, str]:
    """Two configured nodes, of which the first makes a cluster."""
    (folder / "passphrase").write_text("a long pass phrase\n")
    for name in ("a", "b"):
        (folder / f"{name}.toml").write_text(CONFIG.format(name=name, address=free_address()))
    made: dict[str, str] = officer(folder, "init", "--config", "a.toml")
    return made


@pytest.mark.slow
def test_an_officer_makes_a_cluster_and_ends_it(tmp_path: Path) -> None:
    made = begin(tmp_path)
    with node(tmp_path, "a"):
        assert [user["Name"] for user in officer(tmp_path, "service-user", "list")["Users"]] == ["kmsuser"]
        assert "respond: a;" in officer(tmp_path, "zeroise", "--cluster", made["ClusterId"], "--dry-run")["Target"]
        assert officer(tmp_path, "zeroise", "--cluster", made["ClusterId"]) == {"Zeroised": ["a"], "Left": []}


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_an_officer_runs_a_cluster_from_the_command_line(tmp_path: Path) -> None:
    made = begin(tmp_path)
    assert made["User"] == "kmsuser"
    assert "has a cluster already" in officer(tmp_path, "init", "--config", "b.toml", status=1)["error"]
    with node(tmp_path, "a"):
        assert officer(tmp_path, "join", "--config", "b.toml") == {"Node": "b", "Az": "b"}
        assert "holds an HSM node already" in officer(tmp_path, "join", "--config", "b.toml", status=1)["error"]
        with node(tmp_path, "b"):
            wait_for(lambda: not any(m["Trouble"] for m in json.loads(status(tmp_path))["Members"]))
            assert officer(tmp_path, "service-user", "set", "app")["Missing"] == []
            assert [user["Name"] for user in officer(tmp_path, "service-user", "list")["Users"]] == ["app", "kmsuser"]
            assert officer(tmp_path, "service-user", "delete", "app")["Missing"] == []
            assert officer(tmp_path, "cluster-key", "list") == {"Keys": [], "Missing": []}
            assert "is not a key name" in officer(tmp_path, "cluster-key", "delete", "x", status=1)["error"]
            assert {"SetPassword", "DeleteUser"} <= {entry["operation"] for entry in officer(tmp_path, "log", "a")}
            assert officer(tmp_path, "remove", "b") == {"Node": "b", "Missing": []}
        assert "nothing was done" in officer(tmp_path, "zeroise", "--cluster", "cluster-x", status=1)["error"]
        assert officer(tmp_path, "zeroise", "--cluster", made["ClusterId"]) == {"Zeroised": ["a"], "Left": []}
    (tmp_path / "passphrase").write_text("another pass phrase\n")
    assert "doesn't open" in officer(tmp_path, "status", status=1)["error"]


def status(folder: Path) -> str:
    words = ["status", "--tenant", "tenant", "--passphrase-file", "passphrase", "--json"]
    return subprocess.run([*COMMAND, *words], cwd=folder, capture_output=True, text=True, check=False).stdout
