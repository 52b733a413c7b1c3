"""The command line of a region with a quorum, against a real node."""

import json
import re
import signal
import subprocess
import sys

import pytest

from keycluster.cli.parser import commands_with
from keycluster.cli.tree import build_parser
from tests.support.officers import officer_options, run_approved
from tests.support.region.hosts import Hosts
from tests.support.site.page import PAGES
from tests.support.waiting import wait_for


def test_the_guide_names_each_command_that_needs_approval():
    cells = re.findall(r"^\| (`.*?) \|", PAGES["custody"], re.MULTILINE)
    commands = commands_with(build_parser(), "custody")
    assert commands
    for command in commands:
        noun, _, verb = command.rpartition(" ")
        assert any(f"`{noun} " in cell and f"{verb}`" in cell for cell in cells), command


@pytest.mark.slow
def test_commands_wait_for_approval_and_stay_visible(tmp_path, request):
    hosts = Hosts(tmp_path)
    request.addfinalizer(hosts.end)
    hosts.configure("n", az="a", processes=2)
    hosts.init("n")
    hosts.start("n")
    hosts.run("key", "list")
    wait_for(lambda: '"threshold": 0' in hosts.run("status", "--json").lower())

    def approved(*words, **how):
        return run_approved(tmp_path, *words, "--endpoints", hosts.endpoints, **how)

    hosts.run("access-key", "create", "--account", "123456789012", "--scope", "daily", "--save", "daily.json")
    daily = ("--endpoints", "daily.json")
    token = hosts.run("node", "create-token", "--az", "b")
    [listed] = json.loads(hosts.run("node", "list-tokens", "--json", *daily))["Tokens"]
    earlier, _ = approved("region", "quorum", "set", *officer_options(tmp_path))
    assert all(text in earlier for text in (listed["TokenId"], "node n at", "scope daily", "scope all"))
    assert token not in hosts.run("node", "revoke-token", token, status=2)
    assert "a voter in AZ b" in hosts.run("node", "revoke-token", listed["TokenId"], "--dry-run")
    hosts.run("node", "revoke-token", listed["TokenId"], *daily)

    create = ("recovery-key", "create", "--replace", "--shares", "2/2", "--shares-to")
    assert re.search("(?s)--approvals DIR.*destroy them", hosts.run(*create, "useless", status=1))
    assert "not approved" in hosts.run("region", "quorum", "show", *daily)
    command = [
        sys.executable,
        "-m",
        "keycluster",
        *create,
        "cancelled",
        "--approvals=.",
        "--endpoints",
        hosts.endpoints,
    ]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as waiting:
        try:
            wait_for(lambda: [*tmp_path.glob("*.request")])
            waiting.send_signal(signal.SIGTERM)
            assert re.search("(?s)interrupted while waiting.*destroy them", waiting.communicate(timeout=30)[1])
        finally:
            waiting.kill()
    _, description = approved(*create, "shares")
    assert re.search(r"recovery key (\w+)", description)[1] in (tmp_path / "shares/share-1.txt").read_text()

    last = json.loads(hosts.endpoints.read_text())["access_key_id"]
    refusal = hosts.run("access-key", "deactivate", last, *daily, status=1)
    assert re.search("(?s)^warning: This is the last access key.*The last active", refusal)
    hasty = hosts.run("region", "quorum", "set", *officer_options(tmp_path), "--valid-for", "299", status=2)
    assert "--valid-for must be 300 to" in hasty
    hosts.run("access-key", "deactivate", last)
    hosts.stop("n")
    hosts.endpoints = tmp_path / "new.json"
    hosts.run("access-key", "recover", *hosts.config("n"), "--save", "new.json")
    hosts.run("region", "quorum", "recover", *hosts.config("n"), *officer_options(tmp_path, "cd"))
    hosts.start("n")
    assert "is off" in approved("region", "quorum", "off", names="cd")[0]
    assert re.search(r"custody changes .* SetQuorum \(2\)", hosts.run("status", *daily))
    assert re.search(r"(?s)IssueJoinToken.*a, b +encrypt backups.*RecoverQuorum", hosts.run("region", "custody"))


@pytest.mark.slow
def test_recovering_a_key_at_a_node_that_has_never_run_says_what_to_do(tmp_path):
    hosts = Hosts(tmp_path)
    hosts.configure("n", az="a")
    hosts.init("n")
    refusal = hosts.run("access-key", "recover", *hosts.config("n"), "--save", "new.json", status=1)
    assert "start it once, or give --account" in refusal
