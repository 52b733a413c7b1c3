"""The Debian package, the tarball, and `setup` under systemd, on the site of docs/operate/install.md.

The tests share one region, and run in order.
"""

import json
import os
import re
import shutil
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest

from tests.support.integrations.minio import PASSWORD, USER
from tests.support.site.host import debian_system
from tests.support.site.packages import HOST_PYTHON, NEXT_TARBALL, Packages, build_packages, build_released_packages
from tests.support.site.page import ROOT, blocks
from tests.support.site.site import ACCESS_KEY, CONFIG, PYTHON, TANG, Site, section
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.timeout(3_600), pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")]

COMMANDS_MAX = 15


def main_pid(site: Site, host: str) -> str:
    return site[host].run("systemctl show --property=MainPID --value keycluster").strip()


def until_fit(site: Site) -> None:
    """Node d has a spare key file on its only disk, and some tests leave a package installed but not running."""
    site.until_fit("theft", "upgrade")


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Packages:
    return build_packages(tmp_path_factory.mktemp("packages"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, packages: Packages) -> Iterator[Site]:
    site = Site(directory := tmp_path_factory.mktemp("site"))
    try:
        site.prepare(debian_system(directory / "debian"), packages.debian)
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
        assert site[host].run("find /usr /opt -xdev -name 'python3*' ! -type d -executable") == ""
        assert PASSWORD not in site[host].run("journalctl --no-pager; cat /etc/keycluster/node.toml")


def test_the_package_has_completions_and_alerts(site: Site) -> None:
    complete = "source /usr/share/bash-completion/completions/keycluster; complete -p keycluster"
    assert "_shtab_keycluster" in site["a"].run(complete)
    assert site["a"].run("ls /usr/share/keycluster").split() == ["alerts.yml", "dashboard.json"]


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
    """tests/region/installation/test_setup.py kills it in earlier steps. The node has pinned Tang, and a spare."""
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
    node, servers = main_pid(site, "b"), "pgrep --full 'request-serve[r]' || true"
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
        f"""
        {PYTHON} -c '
import json
file = json.load(open("region.json"))
json.dump({{name: file[name] for name in ("regions", "ca_file")}}, open("endpoints.json", "w"))'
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


def test_a_purge_keeps_the_keys(site: Site) -> None:
    machine, kept = site["c"], "sha256sum /etc/keycluster/* /var/lib/keycluster/data/node.sealed; id keycluster"
    before = machine.run(kept)
    machine.run("apt-get purge --yes keycluster; test ! -e /usr/lib/keycluster; ! pgrep --uid keycluster")
    assert machine.run(kept) == before
    assert "is serving" in machine.run("apt-get install --yes ./keycluster_*.deb; keycluster setup")
    until_fit(site)


def test_setup_installs_the_tarball(site: Site, packages: Packages) -> None:
    machine, tree = site.add("e", is_empty=True), "/home/user/my\\ files/keycluster-*"
    shutil.copy(packages.tarball, machine.file("."))
    unpack = """umask 077; mkdir ~/"my files"; tar -xJ -C ~/"my files" """
    machine.run(f"useradd --create-home user; sudo -u user sh -ec '{unpack}' < keycluster-*.tar.xz")
    machine.file("token").write_text(
        site.desk.run("keycluster node create-token --az room-e --node-role learner --json")
    )
    join = f"setup --token-file token --host e.example.net --seal {TANG}"
    assert "node e of region on-prem-1 is serving" in machine.run(f"{tree}/bin/keycluster {join}", typed=ACCESS_KEY)
    assert machine.run("find /usr/lib/keycluster ! -type l '(' ! -user root -o -perm /022 -o ! -perm -004 ')'") == ""
    assert "is serving" in machine.run(f"{tree}/bin/keycluster setup")
    [first] = machine.run("ls /usr/lib/keycluster/releases").split()

    node = main_pid(site, "e")
    machine.run(f"{NEXT_TARBALL}\ntar -xf keycluster-*.tar.xz")
    assert "another build of Keycluster is installed" in machine.run("! keycluster-*/bin/keycluster setup")
    for _ in range(2):  # The previous release is kept in any case.
        assert "runs the previous release" in machine.run("keycluster-*/install")
    assert ".post1" in machine.run("keycluster --version")
    assert main_pid(site, "e") == node
    assert first in machine.run(f"readlink /proc/{node}/exe; test -e /usr/lib/keycluster/releases/{first}/python")

    current = machine.run("readlink /usr/lib/keycluster/current")
    full = f"cd /usr/lib/keycluster; mount -t tmpfs -o size=20M a releases; ! {tree}/install 2>/dev/null; ls releases"
    assert machine.run(f"unshare --mount bash -c '{full}; readlink current'") == current

    machine.run(f"{tree}/install; rm -r /home/user keycluster-*/")
    machine.cut_power()
    machine.boot()
    assert ".post1" not in machine.run("systemctl start multi-user.target; keycluster --version")
    assert machine.run("systemctl is-active keycluster") == "active\n"
    assert "is serving" in machine.run("keycluster setup")

    machine.run("apt-get install --yes ./keycluster_*.deb; systemctl restart keycluster; tar -xf keycluster-*.tar.xz")
    assert "has the Debian package" in machine.run("! keycluster-*/install")
    machine.run("dpkg --remove keycluster; keycluster-*/install; dpkg --purge keycluster; keycluster --version")

    machine.run("keycluster-*/install; systemctl disable --now keycluster")
    machine.run(blocks("sh", (ROOT / "docs/reference/setup.md").read_text())["Install the tarball"][-1])
    assert machine.run("find /usr -name '*keycluster*'; ls /etc/keycluster/node.toml") == f"{CONFIG}\n"


@pytest.mark.parametrize(("host", "route"), [("f", "package"), ("g", "wheels")])
def test_a_node_of_the_last_release_upgrades_and_goes_back(site: Site, host: str, route: str, tmp_path: Path) -> None:
    """tests/region/maintenance/test_upgrade.py has both releases in one region, under load."""
    released, machine = build_released_packages(tmp_path), site.add(host, is_empty=True)
    shutil.copytree(HOST_PYTHON, machine.file(str(HOST_PYTHON)), symlinks=True, dirs_exist_ok=True)
    if route == "package":
        shutil.copy(next(released.glob("dist/*.deb")), machine.file("old.deb"))
        machine.run(back := "dpkg --install old.deb")
    else:
        shutil.copytree(released / "wheels", machine.file("wheels"))
        machine.run(f"{HOST_PYTHON}/bin/python3 -m venv /opt/keycluster")
        machine.run("ln -s /opt/keycluster/bin/keycluster /usr/local/bin")
        machine.run("/opt/keycluster/bin/pip install --quiet --no-index --find-links wheels 'keycluster[s3]'")
        back = """mv /opt/keycluster/keycluster.service /etc/systemd/system
            mv /opt/keycluster/keycluster /usr/local/bin
            systemctl reenable keycluster"""
    machine.environment["KEYCLUSTER_ENDPOINTS"] = "/root/region.json"
    options = f"--new-region on-prem-2 --az a --host {host}.example.net --seal {TANG} --no-bucket"
    machine.run(f"keycluster setup {options} < /dev/null")
    machine.run('echo secret | keycluster data encrypt --key "$(keycluster key create)" > blob')

    def check(release: str) -> None:
        assert machine.run("keycluster data decrypt < blob") == "secret\n"
        assert re.search(rf" serves .* {release}", machine.run("keycluster status || true"))
        assert release in machine.run("keycluster --version")

    machine.run(f"sed --in-place '1i hold_version = 8' {CONFIG}; apt-get install --yes ./keycluster_*.deb")
    if route == "package":
        assert "the installed program fails" not in machine.run("keycluster doctor || true")
        machine.run("systemctl restart keycluster")
    else:
        with section("upgrade", "Switch to the package") as step:
            step(machine)
    check(metadata.version("keycluster"))
    machine.run(f"{back}; systemctl restart keycluster")
    check("0.8.0")
    site.lose(host)
