"""The quick start, the pytest fixtures and the demo run on macOS. On Linux, every process imitates it."""

import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import other_systems
from tests.support.paths import TESTS
from tests.support.waiting import wait_for


@pytest.fixture
def variables(tmp_path):
    found = os.environ if sys.platform == "darwin" else other_systems.variables("macOS", tmp_path / "imitation")
    return found | {"PATH": f"{Path(sys.executable).parent}:{found['PATH']}", "AWS_EC2_METADATA_DISABLED": "true"}


@pytest.fixture
def run(tmp_path, variables):
    def run(*command, status=0):
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    assert "needs Linux; on macOS" in run("keycluster", "node", "run", "--config=node.toml", status=1)
    return run


def blocks(page, heading, language):
    section = (TESTS.parent / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(f"```{language}\n(.*?)```", section, re.DOTALL)


def is_listening(node):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(node["native"].rpartition(":")[2]))) == 0


def test_the_quick_start_runs_and_its_nodes_end_with_dev(tmp_path, variables, run):
    _, start, use_aws, use = blocks("README.md", "Quick start", "sh")
    [script] = blocks("README.md", "Quick start", "python")
    endpoints = tmp_path / "my-region/endpoints.json"
    with subprocess.Popen(start.splitlines()[-1].split(), cwd=tmp_path, env=variables) as dev:
        try:
            wait_for(lambda: endpoints.exists() or dev.poll() is not None)
            nodes = json.loads(endpoints.read_text())["regions"]["us-east-1"]["nodes"]
            assert "\nhello\n" in run("bash", "-ec", f"{use_aws}{use}keycluster status")
            assert "4111 1111" in run(sys.executable, "-c", script)
            assert all(map(is_listening, nodes))
        finally:
            dev.kill()
    wait_for(lambda: not any(map(is_listening, nodes)))
    logs = [path.read_text() for path in tmp_path.rglob("node.log")]
    assert len(logs) == 3
    assert not [log for log in logs if re.search("Traceback|AttributeError|/proc/", log)]


def test_the_fixtures_run(tmp_path, run):
    conftest, tests, *_ = blocks("docs/start/testing.md", "With pytest", "python")
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_orders.py").write_text(tests)
    (tmp_path / "seed.toml").symlink_to(TESTS.parent / "deploy/seed.toml")
    assert "4 passed" in run(sys.executable, "-m", "pytest", "test_orders.py")


@pytest.mark.nightly
def test_the_demo_runs(run):
    assert "The demo took" in run(sys.executable, "-m", "keycluster.cli.demo")
