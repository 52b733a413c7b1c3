"""docs/operate/operators.md runs as printed, against oidc-provider."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from keycluster.cli.common.approval_files import read_signed_file, write_signed_file
from keycluster.cluster.crypto.approvals import sign_approval
from keycluster.cluster.wire.approvals import ApprovalRequest
from tests.support.console.real_provider import USER_CODE, real_provider
from tests.support.officers import KEYS, officer_options
from tests.support.region.hosts import Hosts
from tests.support.shown_output import check_shown_output
from tests.support.site.page import PAGES, blocks
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(600)
PAGE = PAGES["operators"]
SECTIONS = blocks("sh", PAGE)
PEOPLE = {"alice": ["kms-admins"], "bob": ["kms-on-call"]}


class Office:
    """People share a directory and have their own homes. Officers approve every request."""

    def __init__(self, directory, provider):
        self.directory, self.provider = directory, provider
        self.requests, self.followed = {}, set()

    def follow(self, heading, person=None):
        [block] = SECTIONS[heading]
        script = block.replace("https://login.example.com", self.provider.url)
        script = re.sub(r"issuer register .*", rf"\g<0> --issuer-ca {self.provider.ca_file}", script)
        script = re.sub(r"endpoints export .*", rf"\g<0> --oidc-ca {self.provider.ca_file}", script)
        printed = self.run(script, person)
        check_shown_output(PAGE, block, printed)
        self.followed.add(heading)
        return printed

    def run(self, script, person=None):
        """Without a person, it uses the first key."""
        (home := self.directory / f"home-{person}").mkdir(exist_ok=True)
        variables = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "HOME": str(home), "LANG": "C.UTF-8"}
        variables["KEYCLUSTER_ENDPOINTS"] = "company.json" if person else "region.json"
        log, entered = home / "output", set()

        def attend():
            for code in set(USER_CODE.findall(log.read_text())) - entered:
                entered.add(code)
                self.provider.approve(code, person)
            self._approve_requests()
            return shell.poll() is not None

        command = ["bash", "-euc", script]
        streams = {"stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}
        with (
            log.open("w") as output,
            subprocess.Popen(command, cwd=self.directory, env=variables, stdout=output, **streams) as shell,
        ):
            try:
                wait_for(attend, seconds_max=180, explain=log.read_text)
            finally:
                shell.kill()
        assert shell.returncode == 0, log.read_text()
        return log.read_text()

    def _approve_requests(self):
        for path in set(self.directory.glob("approvals/*.request")) - self.requests.keys():
            request = read_signed_file(path, ApprovalRequest)
            self.requests[path] = request.challenges[0].command
            for name in "ab":
                write_signed_file(path.with_name(f"{path.stem}-{name}.approval"), sign_approval(request, KEYS[name]))


def follow_the_guide(hosts, provider):
    folder, office = hosts.folder, Office(hosts.folder, provider)
    hosts.configure("n", az="a")
    hosts.init("n")
    hosts.start("n")
    officer_options(folder)
    for name in "abc":
        (folder / f"{name}.pub").rename(folder / f"{name}.key.pub")
    assert "acts as daily" in office.follow("Bind your groups")
    office.follow("Set a quorum, and lock the first key away")
    first_key = hosts.endpoints.read_bytes()
    hosts.endpoints.unlink()

    for person, scope in (("alice", "custody"), ("bob", "daily")):
        assert f"as {person}@example.com, with the operator's scope {scope}" in office.follow("Sign on", person)
    assert "has the scope daily" in office.run("! keycluster node create-token --az b --approvals approvals", "bob")
    office.follow("Make a custody change", "alice")
    assert "alice@example.com" in list(office.requests.values())[-1]
    listed = office.run("keycluster operator list", "bob")
    assert re.search(r"backup +active +nightly backup +alice@example.com +20", listed)
    assert "although operators can sign on" in office.run("keycluster doctor || true", "bob")
    # The undo affects custody, so only the scope custody is told to run it with its own login.
    dry_run = "keycluster account suspend 123456789012 --dry-run"
    assert ["FILE_WITH_SCOPE_ALL" in office.run(dry_run, person) for person in PEOPLE] == [False, True]

    office.follow("Remove a person", "bob")
    assert "revoked" in office.run("! keycluster operator list", "alice")
    office.run("keycluster status --endpoints backup.json", "bob")

    hosts.endpoints.touch(0o600)
    hosts.endpoints.write_bytes(first_key)
    assert "no bindings" in office.follow("If the provider is compromised")
    office.run("! keycluster operator list", "bob")
    assert office.followed == SECTIONS.keys()


def test_two_people_run_a_new_region_without_its_first_key(tmp_path, request):
    hosts = Hosts(tmp_path)
    request.addfinalizer(hosts.end)
    with real_provider(tmp_path, PEOPLE) as provider:
        follow_the_guide(hosts, provider)
