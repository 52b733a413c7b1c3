"""docs/hsm/key-store.md and hardware.md, with real members and a real region.

Each machine is a directory and a loopback port. The test starts the members in systemd's place, and changes no owners.
A key file stands in for Tang, which `runbook/test_hsm_cluster_lost.py` uses.
"""

import re
import subprocess
from contextlib import ExitStack

import pytest

from tests.support.examples.pages import ROOT
from tests.support.examples.transcripts import follow_guide
from tests.support.examples.warm_shell import warm_shell
from tests.support.node.hsm.token.tokens import opensc_variables, softhsm_or_skip
from tests.support.ports import free_address
from tests.support.processes import start_node
from tests.support.region.dev_region import dev_region
from tests.support.shown_output import CLUSTER_ID, PASSWORD
from tests.support.waiting import wait_for

PAGE = "hsm/key-store.md"
START = "systemctl enable --now keycluster-hsm"
TANG, TANG_FILE = "tang:http://tang.example.net", "/etc/keycluster-hsm/tang-tang.example.net.jwe"
RESTART = "systemctl restart keycluster-hsm"


class Reader:
    """Types the page's commands, and answers their prompts."""

    def __init__(self, home, variables, stack):
        self._home, self._stack = home, stack
        # A key file stands in for the page's Tang, and the test has only one disk.
        self._variables = {**variables, "KEYCLUSTER_ACCEPT_RISKS": "seal-on-data-disk"}
        self.names = {"/mnt/hsm-backups": str(home / "backups")}
        self.names |= {f"hsm-{az}.example.net:7400": free_address() for az in "abc"} | {"/root": str(home)}
        self._password = self._cluster = ""
        self._nodes = {}

    def run(self, command, place):
        if place == "each member":
            return [self.run(command, az) for az in "abc"][-1]
        if command == RESTART:
            self._nodes[place].stop()
            self.run(START, place)
            wait_for(lambda: self._type("keycluster hsm status --tenant tenant/ && echo ok || true").endswith("ok\n"))
            return ""
        machine = self._home / place.split()[-1]
        machine.mkdir(exist_ok=True)
        if command == START:
            variables = {**self._variables, "KEYCLUSTER_ENVIRONMENT_FILE": str(machine / "environment")}
            node = start_node(machine / "hsm.toml", is_hsm=True, log=machine / "log", env=variables)
            self._nodes[machine.name] = node
            self._stack.enter_context(node).wait_for_line("HSM node is up")
        if command == START or command.startswith("cd /media/officer"):
            return ""
        names = {START: f"keycluster hsm run --config {machine}/hsm.toml", "/etc/keycluster-hsm/": f"{machine}/"}
        names |= {"/var/lib/keycluster-hsm/": f"{machine}/"} | self.names
        for shown, real in names.items():
            command = command.replace(shown, real)
        printed = self._type(re.sub(CLUSTER_ID, self._cluster, command).replace(TANG, "key-file"))
        if TANG in command:
            printed = f"wrote {TANG_FILE}\n{printed}"
        if "hsm init" in command:
            self._password, self._cluster = (re.search(each, printed)[0] for each in (PASSWORD, CLUSTER_ID))
        for shown, real in names.items():
            printed = printed.replace(real, shown)
        return printed

    def _type(self, command):
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            input=self._password if "key-store create" in command else "a long passphrase",
            cwd=self._home,
            env=self._variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == 0, f"{command}\n{done.stdout}"
        return done.stdout


def test_a_tenant_gets_from_nothing_to_a_backed_up_key(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region, warm_shell() as path, ExitStack() as stack:
        variables = {"PATH": path, "HOME": str(tmp_path), "KEYCLUSTER_ENDPOINTS": str(region.endpoints_file)}
        reader = Reader(tmp_path, variables, stack)
        count = follow_guide(PAGE, reader.run)
        assert f"The {count} commands" in (ROOT / "docs" / PAGE).read_text()
        round_trip = "echo hello | keycluster data encrypt --key alias/payments | keycluster data decrypt"
        assert reader.run(round_trip, "workstation") == "hello\n"
        status = reader.run("keycluster hsm status --tenant tenant/", "workstation")
        assert all(f"hsm-{az}: the seal's key file /root/{az}/seal.key is on" in status for az in "abc"), status


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_a_tenant_gets_from_a_device_to_a_protected_key(tmp_path):
    page = (ROOT / "docs/hsm/hardware.md").read_text()
    create_key, create_token, table = re.findall(r"```(?:sh|toml)\n(.*?)```", page, re.DOTALL)
    with dev_region(tmp_path / "region", "--nodes", "1") as region, warm_shell() as path, ExitStack() as stack:
        variables = {"HOME": str(tmp_path), "KEYCLUSTER_ENDPOINTS": str(region.endpoints_file)}
        reader = Reader(tmp_path, variables | opensc_variables(path), stack)
        follow_guide(PAGE, reader.run)
        reader.names |= {"/media/key": str(tmp_path), "/usr/lib/softhsm/libsofthsm2.so": softhsm_or_skip()}
        test = "! keycluster hsm device test typo --config /etc/keycluster-hsm/hsm.toml"
        assert "has no [device] table" in reader.run(test, "a")

        reader.run(create_key, "workstation")
        reader.run(f'set -e; chown() {{ ls "${{@:3}}"; }}\n{create_token}', "each member")
        reader.run(f"echo '{table}' >> /etc/keycluster-hsm/hsm.toml", "each member")
        [error] = reader.run(test, "a").splitlines()
        assert "has no AES key labelled 'typo'" in error
        follow_guide("hsm/hardware.md", reader.run)
        wait_for(lambda: "still encrypt" not in reader.run("keycluster hsm status --tenant tenant/", "workstation"))
