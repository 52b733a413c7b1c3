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
from tests.support.region.machines import Machines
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
    machines = Machines(tmp_path)
    request.addfinalizer(machines.end)
    machines.configure("n", az="a", processes=2)
    machines.init("n")
    machines.start("n")
    machines.run("key", "list")
    wait_for(lambda: '"threshold": 0' in machines.run("status", "--json").lower())

    def approved(*words, **how):
        return run_approved(tmp_path, *words, "--endpoints", machines.endpoints, **how)

    machines.run("access-key", "create", "--account", "123456789012", "--scope", "daily", "--save", "daily.json")
    daily = ("--endpoints", "daily.json")
    token = machines.run("node", "create-token", "--az", "b")
    [listed] = json.loads(machines.run("node", "list-tokens", "--json", *daily))["Tokens"]
    earlier, _ = approved("region", "quorum", "set", *officer_options(tmp_path))
    assert all(text in earlier for text in (listed["TokenId"], "node n at", "scope daily", "scope all"))
    assert token not in machines.run("node", "revoke-token", token, status=2)
    assert "a voter in AZ b" in machines.run("node", "revoke-token", listed["TokenId"], "--dry-run")
    machines.run("node", "revoke-token", listed["TokenId"], *daily)

    create = ("recovery-key", "create", "--replace", "--shares", "2/2", "--shares-to")
    assert re.search("(?s)--approvals DIR.*destroy them", machines.run(*create, "useless", status=1))
    assert "not approved" in machines.run("region", "quorum", "show", *daily)
    command = [
        sys.executable,
        "-m",
        "keycluster",
        *create,
        "cancelled",
        "--approvals=.",
        "--endpoints",
        machines.endpoints,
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

    last = json.loads(machines.endpoints.read_text())["access_key_id"]
    refusal = machines.run("access-key", "deactivate", last, *daily, status=1)
    assert re.search("(?s)^warning: This is the last access key.*The last active", refusal)
    hasty = machines.run("region", "quorum", "set", *officer_options(tmp_path), "--valid-for", "299", status=2)
    assert "--valid-for must be 300 to" in hasty
    machines.run("access-key", "deactivate", last)
    machines.stop("n")
    machines.endpoints = tmp_path / "new.json"
    machines.run("access-key", "recover", *machines.config("n"), "--save", "new.json")
    machines.run("region", "quorum", "recover", *machines.config("n"), *officer_options(tmp_path, "cd"))
    machines.start("n")
    assert "is off" in approved("region", "quorum", "off", names="cd")[0]
    assert re.search(r"custody changes .* SetQuorum \(2\)", machines.run("status", *daily))
    assert re.search(r"(?s)IssueJoinToken.*a, b +encrypt backups.*RecoverQuorum", machines.run("region", "custody"))
