"""Real nodes under the conditions that the systemd units set."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.ports import free_port
from tests.support.region.hosts import WAIT_S_MAX, Hosts

DEPLOY = Path(__file__).parents[3] / "deploy"
AS_IN_UNIT = 'mount -t proc -o hidepid=invisible,subset=pid proc /proc && exec "$@"'
RESTRICTED_PROC = ("unshare", "--mount", "--propagation", "private", "sh", "-c", AS_IN_UNIT, "sh")


@pytest.mark.needs_host
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd here")
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    units = [tmp_path / unit.name for unit in DEPLOY.glob("keycluster*")]
    for unit in units:
        unit.write_text((DEPLOY / unit.name).read_text().replace("/usr/bin/keycluster", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    assert (done.returncode, [line for line in done.stderr.splitlines() if "keycluster" in line]) == (0, [])


def test_a_busy_port_is_a_transient_fault(hosts: Hosts) -> None:
    hosts.configure("a1", az="room-a", processes=1)
    hosts.init("a1")
    host, port = tomllib.loads((hosts.folder / "a1/node.toml").read_text())["native"]["listen"].split(":")
    with socket.create_server((host, int(port))):
        assert "already in use" in hosts.run("node", "run", *hosts.config("a1"), status=75)


@pytest.mark.cold_start
def test_process_metrics_cover_all_processes(hosts: Hosts) -> None:
    """Mounts /proc as the unit does, if permitted. CPU time doesn't fall when a request server dies."""
    address = f"127.0.0.1:{free_port()}"
    hosts.configure("a1", az="room-a", processes=2)
    with (hosts.folder / "a1/node.toml").open("a") as config:
        config.write(f'[metrics]\nlisten = "{address}"\n')
    hosts.init("a1")
    may_mount = subprocess.run([*RESTRICTED_PROC, "true"], capture_output=True, check=False).returncode == 0
    began = time.time()
    hosts.start("a1", under=RESTRICTED_PROC if may_mount else ())
    hosts.until(lambda nodes: [server["state"] for server in nodes["a1"]["request_servers"]] == ["ready"] * 2)
    pids = [server["pid"] for server in hosts.status()["a1"]["request_servers"]]

    def scrape_until(condition: Callable[[dict[str, float]], bool]) -> dict[str, float]:
        deadline = time.monotonic() + WAIT_S_MAX
        while True:
            with urllib.request.urlopen(f"http://{address}/metrics", timeout=WAIT_S_MAX) as response:
                families = text_string_to_metric_families(response.read().decode())
            values = {sample.name: sample.value for family in families for sample in family.samples}
            if condition(values):
                return values
            assert time.monotonic() < deadline, {name: values[name] for name in values if name.startswith("process")}
            time.sleep(0.2)

    def resident_bytes() -> int:
        return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids) * os.sysconf("SC_PAGE_SIZE")

    before = scrape_until(lambda values: 0.9 < values["process_resident_memory_bytes"] / resident_bytes() < 1.1)
    assert began - 1 < before["process_start_time_seconds"] < time.time()
    assert 0 < before["process_open_fds"] < before["process_max_fds"]
    os.kill(pids[1], signal.SIGKILL)
    after = scrape_until(lambda values: values["keycluster_request_server_restarts_total"] == 1)
    assert after["process_cpu_seconds_total"] >= before["process_cpu_seconds_total"] > 0
