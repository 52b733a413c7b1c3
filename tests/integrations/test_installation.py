"""docs/operate/install.md, followed to the letter on Debian systems with their own systemd. `-s` prints the session.

The tests share one region, and run in order. `KEYCLUSTER_PACKAGE` names a package to test instead of a new build.
"""

import json
import os
import re
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from textwrap import indent

import pytest

from tests.support.cli.packaging import copy_sources
from tests.support.integrations.debian import DebianMachine, debian_system
from tests.support.integrations.minio import PASSWORD, USER
from tests.support.programs import program
from tests.support.runbook.machine import Typed
from tests.support.runbook.page import PAGES, SHARE, blocks, masked
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.timeout(3_600), pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")]

COMMANDS_MAX = 15
TOKEN = re.compile(r"keycluster-join-1\.\S+")
ACCESS_KEY: Typed = [("access key id: ", USER), ("secret access key: ", PASSWORD)]
STORE = f"""
mkdir -p certs data
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=company -keyout ca.key -out ca.crt
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 -CA ca.crt -CAkey ca.key \\
    -addext subjectAltName=DNS:s3.example.net -addext basicConstraints=CA:FALSE \\
    -keyout certs/private.key -out certs/public.crt
systemd-run --unit minio -E MINIO_ROOT_USER={USER} -E MINIO_ROOT_PASSWORD={PASSWORD} -E MINIO_UPDATE=off \\
    -E MINIO_BROWSER=off -E HOME=/root /root/minio server --quiet --address :443 --certs-dir /root/certs /root/data
curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors --cacert ca.crt --request PUT \\
    --aws-sigv4 aws:amz:us-east-1:s3 --user {USER}:{PASSWORD} --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \\
    https://s3.example.net/kms
"""
# In a container, systemd may be unable to raise the limit on locked memory, as the unit asks it to.
MAY_LOCK_MEMORY = """
mkdir /etc/systemd/system/keycluster.service.d
echo "[Service]
CapabilityBoundingSet=CAP_IPC_LOCK
AmbientCapabilities=CAP_IPC_LOCK" > /etc/systemd/system/keycluster.service.d/container.conf
"""
CLIENT = """
eval "$(keycluster env)"
/usr/lib/keycluster/current/bin/python -c '
import boto3
kms = boto3.client("kms")
print(kms.meta.endpoint_url, kms.decrypt(CiphertextBlob=open("kept.bin", "rb").read())["Plaintext"].decode())'
"""


class Site:
    """Three machines for nodes, one with Tang and HAProxy, and one with MinIO."""

    def __init__(self, directory: Path, package: Path) -> None:
        self.directory, self.package = directory, package
        self.system = debian_system(directory / "debian")
        self.machines: dict[str, DebianMachine] = {}
        self.commands = 0
        self.shares: list[str] = []

    def __getitem__(self, host: str) -> DebianMachine:
        return self.machines[host]

    def boot(self, host: str) -> DebianMachine:
        switch = self.machines.get("desk")
        machine = self.machines[host] = DebianMachine(host, self.directory / host, system=self.system, switch=switch)
        machine.run('echo "192.0.2.1 kms.example.net tang.example.net\n192.0.2.20 s3.example.net" >> /etc/hosts')
        return machine

    def prepare(self) -> None:
        """Provides the table under "Before you start"."""
        self.boot("desk").run("systemctl start tangd.socket")
        shutil.copy(program("minio"), self.boot("s").file("minio"))
        self["s"].run(STORE)
        for host in "abc":
            self.add_empty(host)

    def add_empty(self, host: str) -> DebianMachine:
        machine = self.boot(host)
        shutil.copy(self["s"].file("ca.crt"), machine.file("/usr/local/share/ca-certificates"))
        machine.run("update-ca-certificates")
        if resource.getrlimit(resource.RLIMIT_MEMLOCK)[1] != resource.RLIM_INFINITY:
            machine.run(MAY_LOCK_MEMORY)
        shutil.copy(self.package, machine.file("."))
        return machine

    def carry_out(self, block: str, host: str, typed: Typed = ()) -> str:
        """Runs a block of the page, and counts its commands."""
        __tracebackhide__ = True  # pytest would show the arguments, including typed secrets.
        script = block.partition("\n")[2]
        self.commands += len(script.replace("\\\n", "").splitlines())
        print(indent(script, f"{host}# "), end="", flush=True)
        shown = self[host].run(script, typed=typed)
        print(indent(TOKEN.sub("(token)", masked(shown)), "    "), end="", flush=True)
        return shown

    def install(self) -> None:
        install, create, join, generate, balance, doctor = blocks("sh", PAGES["install"])["Install a region"]
        for host in "abc":
            self.carry_out(install, host)
        shown = self.carry_out(create, "a", [*ACCESS_KEY, ("written down: ", "yes")])
        self.shares = SHARE.findall(shown)
        self["a"].environment["KEYCLUSTER_ENDPOINTS"] = "/root/region.json"  # The block's `export`, for later shells.
        for host, token in zip("bc", TOKEN.findall(shown), strict=True):
            self.carry_out(join, host, [("join token: ", token), *ACCESS_KEY])
        self.carry_out(generate, "a")
        for name in ("haproxy.cfg", "region.ca.pem"):
            shutil.copy(self["a"].file(name), self["desk"].file("/etc/haproxy"))
        self.carry_out(balance, "desk")
        self.carry_out(doctor, "a")
        self.commands += 2  # The page asks in prose for the copy above, and for moving the endpoints file.

    def main_pid(self, host: str) -> str:
        return self[host].run("systemctl show --property=MainPID --value keycluster").strip()

    def until_fit(self) -> None:
        """Ignores `theft`, which rightly finds node d's spare key file on its machine's only disk."""

        def report() -> str:
            return self["a"].run("keycluster doctor --ignore theft || true")

        wait_for(lambda: "is fit for production" in report(), explain=report)

    def end(self) -> None:
        for machine in reversed(self.machines.values()):
            machine.destroy()


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if given := os.environ.get("KEYCLUSTER_PACKAGE"):
        return Path(given)
    copy = tmp_path_factory.mktemp("checkout")
    copy_sources(copy, "deploy", "docs", "tools")
    subprocess.run(["make", "package", f"BIN={Path(sys.executable).parent}", "INSTALLED="], cwd=copy, check=True)
    return next(copy.glob("dist/*.deb"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, package: Path) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"), package)
    try:
        site.prepare()
        site.install()
        site["a"].run("keycluster key create --alias alias/app")
        site["a"].run("printf kept | keycluster data encrypt --key alias/app | base64 --decode > kept.bin")
        yield site
    finally:
        site.end()
        shutil.rmtree(site.directory)  # It takes gigabytes. All mounts were in namespaces that have exited.


def test_the_page_leads_to_a_region_that_is_fit_for_production(site: Site) -> None:
    """`doctor` has passed in the fixture, which writes no file but the copies that the page asks for."""
    assert site.commands <= COMMANDS_MAX
    assert f"These {site.commands} commands" in PAGES["install"]
    assert len(site.shares) == 5
    assert site["a"].run(CLIENT) == "https://kms.example.net kept\n"
    for host in "abc":
        assert site[host].run("stat --format=%U:%a /etc/keycluster/* | sort --unique") == "keycluster:600\n"
        assert site[host].run("find /var/lib/keycluster ! -user keycluster; dpkg --verify keycluster") == ""
        assert PASSWORD not in site[host].run("journalctl --no-pager; cat /etc/keycluster/node.toml")


def test_the_package_is_compiled_and_has_completions(site: Site) -> None:
    complete = "source /usr/share/bash-completion/completions/keycluster; complete -p keycluster"
    assert "_shtab_keycluster" in site["a"].run(complete)
    assert "compiled=true" in site["a"].run("journalctl --no-pager --unit keycluster")


def test_setup_changes_nothing_on_a_running_node(site: Site) -> None:
    state = "sha256sum /etc/keycluster/*"
    before = site.main_pid("b"), site["b"].run(state)
    result = json.loads(site["b"].run("keycluster setup --join --json"))
    assert (result["State"], result["IsNew"]) == ("serving", False)
    assert (site.main_pid("b"), site["b"].run(state)) == before


def test_a_machine_comes_back_by_itself_after_a_power_cut(site: Site) -> None:
    site["c"].destroy()
    machine = site.boot("c")
    wait_for(lambda: "ready" in machine.run("keycluster node ready --config /etc/keycluster/node.toml || true").split())
    site.until_fit()


def test_failed_tests_change_nothing(site: Site) -> None:
    machine = site.add_empty("d")
    machine.run("apt-get install --yes ./keycluster_*.deb")
    keys = {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": PASSWORD}
    machine.file("token").write_text(
        site["a"].run("keycluster node create-token --az room-d --node-role learner --json")
    )
    join = "keycluster setup --token-file token --host d.example.net --seal"
    create = "keycluster setup --new-region on-prem-1 --az a --bucket s3://kms --s3-url https://s3.example.net --seal"
    tang = "tang:http://tang.example.net"
    for command, cause in (
        (f"{join} {tang}:81", "can't seal this node"),
        (f"{join} {tang}#{'A' * 43}", "can't seal this node"),
        (f"{join} key-file:/tmp/seal.key", "the service can't see"),
        (f"AWS_SECRET_ACCESS_KEY=wrong {join} {tang}", "403|SignatureDoesNotMatch"),
        (f"{join} {tang} --az room-e", "admits a learner in AZ room-d"),
        (f"{join} {tang} --host nowhere.example.net", "doesn't resolve"),
        (f"{create} {tang} --host d.example.net", "has the archive of an existing region on-prem-1"),
    ):
        assert re.search(cause, machine.run(f"! {command}", keys))
        assert machine.run("find /etc/keycluster /var/lib/keycluster /root/region* -type f 2> /dev/null || true") == ""


@pytest.mark.parametrize("step", ["daemon-reload", "enable", "start", "show"])
def test_setup_is_killed_at_each_call_of_systemd(site: Site, step: str) -> None:
    """tests/region/test_setup.py kills it in the earlier steps. The node has a pinned Tang server, and a spare."""
    machine = site["d"]
    machine.run("systemctl disable --now keycluster; install -d -o keycluster /srv/seal")
    killing = "/usr/local/sbin/systemctl"
    machine.file(killing).write_text(f'#!/bin/sh\n/bin/systemctl "$@"\n[ "$1" != {step} ] || kill -KILL $PPID\n')
    thumbprint = site["desk"].run("tang-show-keys").strip()
    command = "keycluster setup --token-file token --host d.example.net"
    command += f" --seal tang:http://tang.example.net#{thumbprint} --seal key-file:/srv/seal/key"
    keys = {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": PASSWORD}
    assert "status 137" in machine.run(f"chmod +x {killing}; {command} || echo status $?; rm {killing}", keys)
    assert "node d of region on-prem-1 is serving" in machine.run(command)
    assert machine.run("systemctl is-enabled keycluster") == "enabled\n"
    assert "srv-seal.mount" in machine.run("systemctl show --property=Wants keycluster")


def test_setup_says_why_the_service_fails(site: Site) -> None:
    machine, sealed = site["d"], "/var/lib/keycluster/data/node.sealed"
    shown = machine.run(f"systemctl stop keycluster; chmod 0 {sealed}; ! keycluster setup")
    assert re.search("failed to start: .*Permission denied", shown)
    assert "is serving" in machine.run(f"chmod 600 {sealed}; keycluster setup")


def test_an_upgrade_leaves_a_running_node_its_files(site: Site) -> None:
    """The new package can't run a request server, so the node must start that from its own release."""
    machine = site["b"]
    machine.run(
        """
        dpkg-deb --raw-extract keycluster_*.deb next
        sed --in-place 's/^Version: .*/&+next/' next/DEBIAN/control
        find next -name 'request_server_process.*' -delete
        dpkg-deb -Znone --build next next.deb
        """
    )
    node, servers = site.main_pid("b"), "pgrep --full 'request_server_proces[s]' || true"
    for _ in range(2):  # The previous release is kept in any case.
        assert "runs the previous release" in machine.run("dpkg --install next.deb")
    old = machine.run(servers).split()
    machine.run(f"kill -KILL {' '.join(old)}")
    wait_for(lambda: len(set(machine.run(servers).split()) - set(old)) == len(old) > 0)
    site.until_fit()
    assert site.main_pid("b") == node

    machine.run("dpkg --install keycluster_*.deb; systemctl restart keycluster; dpkg --install keycluster_*.deb")
    assert len(machine.run("ls /usr/lib/keycluster/releases").split()) == 2
    site.until_fit()


def test_the_console_and_an_hsm_node_run_as_services(site: Site) -> None:
    shown = site["a"].run(
        """
        python3 -c '
import json
file = json.load(open("region.json"))
json.dump({name: file[name] for name in ("regions", "ca_file")}, open("endpoints.json", "w"))'
        install -m 640 -g keycluster-console endpoints.json region.ca.pem /etc/keycluster-console/
        keycluster config template console.env > /etc/keycluster-console/environment
        systemctl enable --now keycluster-console
        curl --silent --fail --location --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:8400/
        """
    )
    assert "<form" in shown
    site["d"].run(
        """
        keycluster config template hsm.toml | sed s/hsm-a.example/d.example/ > /etc/keycluster-hsm/hsm.toml
        install -d -o keycluster-hsm /srv/officer
        cd /
        printf 'a long passphrase\\n' | sudo -u keycluster-hsm \\
            keycluster hsm init --config /etc/keycluster-hsm/hsm.toml --tenant /srv/officer/tenant > /dev/null
        systemctl enable --now keycluster-hsm
        systemctl show --property=StatusText keycluster-hsm | grep --line-regexp StatusText=serves
        """
    )


def test_a_unit_of_another_installation_is_left_running(site: Site) -> None:
    machine, unit = site["d"], "/etc/systemd/system/keycluster-console.service"
    machine.file(unit).write_text("[Service]\nExecStart=/bin/sleep infinity\n")
    machine.run("systemctl daemon-reload; systemctl start keycluster-console")
    shown = machine.run("dpkg --install keycluster_*.deb")
    assert f"{unit} hides" in shown
    assert "keycluster-console runs the previous release" not in shown
    states = machine.run("dpkg --remove keycluster > /dev/null; systemctl is-active keycluster keycluster-console")
    assert states.split() == ["inactive", "active"]
    machine.run("dpkg --install keycluster_*.deb; systemctl start keycluster")


def test_a_purge_keeps_the_keys(site: Site) -> None:
    machine, kept = site["c"], "sha256sum /etc/keycluster/* /var/lib/keycluster/data/node.sealed; id keycluster"
    before = machine.run(kept)
    machine.run("apt-get purge --yes keycluster; test ! -e /usr/lib/keycluster; ! pgrep --uid keycluster")
    assert machine.run(kept) == before
    assert "is serving" in machine.run("apt-get install --yes ./keycluster_*.deb; keycluster setup")
    site.until_fit()


def test_the_shares_restore_the_archive_on_a_prepared_machine(site: Site) -> None:
    for host in "abcd":
        site[host].run("systemctl stop keycluster")
    machine = site.add_empty("e")
    prepare = (
        "keycluster setup --prepare on-prem-1 --az room-a --host e.example.net --seal tang:http://tang.example.net"
    )
    machine.run("apt-get install --yes ./keycluster_*.deb")
    machine.run(f"{prepare} --bucket s3://kms --s3-url https://s3.example.net", typed=ACCESS_KEY)
    restore = blocks("sh")["Restore"][0]
    shares = [("word 1: ", " ".join(share.split()[1::2])) for share in site.shares[::2]]
    machine.run(f"set -a; . /etc/keycluster/environment; cd /\n{restore}", {"SOURCE": "s3://kms/archive"}, shares)
    shutil.copy(site["a"].file("kept.bin"), machine.file("."))
    assert machine.run("base64 kept.bin | keycluster data decrypt --endpoints /etc/keycluster/region.json") == "kept"
