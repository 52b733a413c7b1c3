"""The package from `make package`, and `setup` under systemd, on the site of docs/operate/install.md.

The tests share one region, and run in order. `KEYCLUSTER_PACKAGE` names a package to test instead of a new build.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cli.packaging import copy_sources
from tests.support.integrations.minio import PASSWORD, USER
from tests.support.site.machine import debian_system
from tests.support.site.site import Site
from tests.support.waiting import wait_for
from tools.package import INTERPRETER

pytestmark = [pytest.mark.timeout(3_600), pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")]

COMMANDS_MAX = 15


def main_pid(site: Site, host: str) -> str:
    return site[host].run("systemctl show --property=MainPID --value keycluster").strip()


def until_fit(site: Site) -> None:
    """Node d has a spare key file on its only disk, and some tests leave a package installed but not running."""
    site.until_fit("theft", "upgrade")


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if given := os.environ.get("KEYCLUSTER_PACKAGE"):
        return Path(given)
    copy = tmp_path_factory.mktemp("checkout")
    copy_sources(copy, "deploy", "docs", "monitoring", "tools")
    subprocess.run(["make", "package", f"BIN={Path(sys.executable).parent}", "INSTALLED="], cwd=copy, check=True)
    return next(copy.glob("dist/*.deb"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, package: Path) -> Iterator[Site]:
    site = Site(directory := tmp_path_factory.mktemp("site"))
    try:
        site.prepare(debian_system(directory / "debian"), package)
        assert site.install() <= COMMANDS_MAX
        site.make_keys(1)
        yield site
    finally:
        site.switch_off()
        shutil.rmtree(directory)  # It takes gigabytes. All mounts were in namespaces that have exited.


def test_the_page_leads_to_a_region_that_is_fit_for_production(site: Site) -> None:
    """`doctor` has passed in the fixture, which writes no file but the copies that the page asks for."""
    site.check_application()
    for host in "abc":
        assert site[host].run("stat --format=%U:%a /etc/keycluster/* | sort --unique") == "keycluster:600\n"
        assert site[host].run("find /var/lib/keycluster ! -user keycluster; dpkg --verify keycluster") == ""
        assert PASSWORD not in site[host].run("journalctl --no-pager; cat /etc/keycluster/node.toml")


def test_the_package_is_compiled_and_has_completions_and_alerts(site: Site) -> None:
    complete = "source /usr/share/bash-completion/completions/keycluster; complete -p keycluster"
    assert "_shtab_keycluster" in site["a"].run(complete)
    assert site["a"].run("ls /usr/share/keycluster").split() == ["alerts.yml", "dashboard.json"]
    assert "compiled=true" in site["a"].run("journalctl --no-pager --unit keycluster")


def test_a_spawned_process_can_import_the_command(site: Site) -> None:
    """`multiprocessing` does that for `test bench`."""
    spawn = "import runpy; runpy.run_path('/usr/bin/keycluster', run_name='__mp_main__'); print('imported')"
    assert site["a"].run(f'/usr/lib/keycluster/current/bin/python -c "{spawn}"').strip() == "imported"


def test_setup_changes_nothing_on_a_running_node(site: Site) -> None:
    state = "sha256sum /etc/keycluster/*"
    before = main_pid(site, "b"), site["b"].run(state)
    result = json.loads(site["b"].run("keycluster setup --join --json"))
    assert (result["State"], result["IsNew"]) == ("serving", False)
    assert (main_pid(site, "b"), site["b"].run(state)) == before


def test_failed_tests_change_nothing(site: Site) -> None:
    machine = site.add("d")
    keys = {"AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": PASSWORD}
    machine.file("token").write_text(
        site.desk.run("keycluster node create-token --az room-d --node-role learner --json")
    )
    join = "keycluster setup --token-file token --host d.example.net --seal"
    create = "keycluster setup --new-region on-prem-1 --az a --bucket s3://kms --s3-url https://s3.example.net --seal"
    tang = "tang:http://tang.example.net"
    for command, cause in (
        (f"{join} {tang}:81", "can't seal this node"),
        (f"{join} {tang}#{'A' * 43}", "can't seal this node"),
        (f"{join} key-file:/tmp/seal.key --accept-risk seal-on-data-disk", "the service can't see"),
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
    thumbprint = site["kms"].run("tang-show-keys").strip()
    command = "keycluster setup --token-file token --host d.example.net"
    command += f" --seal tang:http://tang.example.net#{thumbprint} --seal key-file:/srv/seal/key"
    command += " --accept-risk seal-on-data-disk"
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
    node, servers = main_pid(site, "b"), "pgrep --full 'request_server_proces[s]' || true"
    for _ in range(2):  # The previous release is kept in any case.
        assert "runs the previous release" in machine.run("dpkg --install next.deb")
    old = machine.run(servers).split()
    machine.run(f"kill -KILL {' '.join(old)}")
    wait_for(lambda: len(set(machine.run(servers).split()) - set(old)) == len(old) > 0)
    until_fit(site)
    assert main_pid(site, "b") == node

    machine.run("dpkg --install keycluster_*.deb; systemctl restart keycluster; dpkg --install keycluster_*.deb")
    assert len(machine.run("ls /usr/lib/keycluster/releases").split()) == 2
    until_fit(site)


def test_the_console_and_an_hsm_node_run_as_services(site: Site) -> None:
    shown = site.desk.run(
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
        head -c 32 /dev/urandom | base64 | sudo -u keycluster-hsm \\
            sh -c 'clevis encrypt tang "$0" -y > /etc/keycluster-hsm/tang.jwe' '{"url": "http://tang.example.net"}'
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


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("true", "it is missing"),
        ("cp -a $PYTHON.moved $PYTHON; chmod 700 $PYTHON", "it fails for an unprivileged user"),
        ("ln -s $PYTHON.moved /home/python; ln -s /home/python $PYTHON", "it fails in the services' sandbox"),
    ],
)
def test_the_package_is_refused_if_the_services_could_not_run_its_python(site: Site, fault: str, cause: str) -> None:
    machine, python = site["c"], {"PYTHON": str(INTERPRETER)}
    state = "readlink /usr/lib/keycluster/current; dpkg-query --show --showformat='${Status}' keycluster"
    before = machine.run(state)
    try:
        shown = machine.run(f"mv $PYTHON $PYTHON.moved; {fault}; ! dpkg --install keycluster_*.deb", python)
    finally:
        machine.run("rm -f $PYTHON /home/python; mv $PYTHON.moved $PYTHON", python)
    assert f"at {INTERPRETER}, but {cause}" in shown
    assert machine.run(state) == before


def test_a_purge_keeps_the_keys(site: Site) -> None:
    machine, kept = site["c"], "sha256sum /etc/keycluster/* /var/lib/keycluster/data/node.sealed; id keycluster"
    before = machine.run(kept)
    machine.run("apt-get purge --yes keycluster; test ! -e /usr/lib/keycluster; ! pgrep --uid keycluster")
    assert machine.run(kept) == before
    assert "is serving" in machine.run("apt-get install --yes ./keycluster_*.deb; keycluster setup")
    until_fit(site)
