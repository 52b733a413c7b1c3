"""`keycluster theft`, against a real region: for an operator with a permanent key, and for one who has signed on."""

import csv
import json
import os
import signal
import time
from contextlib import contextmanager
from pathlib import Path

import anyio
import pytest

from keycluster import KeyClient, errors
from keycluster.cli.common.own_scope import own_key_id
from keycluster.cli.region.thefts import status
from keycluster.client import system
from keycluster.cluster.wire.admin import IssuerDiscovery
from keycluster.reports.issuer_sources import discovery_source
from tests.support.certificate_authority import new_ca
from tests.support.officers import officer_options, officers_at_work
from tests.support.policy_region import deny, policy
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.region.logins import LoginFile, company_provider
from tests.support.token_issuer import URL, TokenIssuer, key_set

ACCOUNT, TENANTS = "123456789012", ("shop", "bank", "idle")


@pytest.fixture
def region(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1", "--tls") as running:
        yield running


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    """Three accounts have a key each, and those of shop and bank a ciphertext. Only shop has a user."""
    cli = CommandLine(region, tmp_path, capfd, monkeypatch)
    Path("notes.txt").write_text("notes")
    for name in TENANTS:
        cli.ok(f"account create {name} --save {name}.json")
        cli.ok(f"key create --alias alias/app --endpoints {name}.json")
    for name in TENANTS[:2]:
        Path(f"{name}.b64").write_text(cli.ok(f"data encrypt --key alias/app --in notes.txt --endpoints {name}.json"))
    cli.ok("iam user create billing --endpoints shop.json")
    cli.ok("iam access-key create --user billing --save billing.json --endpoints shop.json")
    return cli


def field(path, name):
    return json.loads(Path(path).read_text())[name]


def new_root(name):
    return f"--endpoints roots/{field(f'{name}.json', 'account')}.json"


def listed(cli, options=""):
    exit_status, printed, said = cli.run(f"theft status --json {options}")
    assert not said
    found = json.loads(printed)
    assert exit_status == bool(found["Open"])
    return found


def open_kinds(cli, options=""):
    return [item["Kind"] for item in listed(cli, options)["Items"] if item["Status"] == "open"]


def lock_out(cli, monkeypatch):
    cli.ok("theft declare")
    cli.ok("theft lock-out --save operator.json")
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", "operator.json")


def rotate(cli):
    return cli.json(f"theft rotate --reviewed {listed(cli)['Theft']['Review']}")


@contextmanager
def intercepted(monkeypatch, before):
    """Calls `before` with each operation, in front of its request."""
    real = KeyClient._call

    def call(client, operation, request, timeout):
        before(operation)
        return real(client, operation, request, timeout)

    with monkeypatch.context() as patch:
        patch.setattr(KeyClient, "_call", call)
        yield


def failing_at(name, number, fail):
    calls = []

    def before(operation):
        calls.append(operation.name)
        if operation.name == name and calls.count(name) == number:
            fail()

    return before


def unreachable():
    raise errors.NodesUnreachable("no node could be reached")


def dry_run(cli, monkeypatch, line):
    operations = []
    with intercepted(monkeypatch, operations.append):
        shown, value = cli.ok(f"{line} --dry-run"), cli.json(f"{line} --dry-run")
    assert [operation.name for operation in operations if operation.is_change] == []
    return shown, value


def test_a_lock_out_keeps_its_caller_in_and_is_not_repeated(cli, monkeypatch):
    assert cli.ok("theft status") == "no theft has been declared in this region"
    for line in ("lock-out --save new.json", "rotate", "replace-roots --save-to roots", "accept trail-review"):
        assert "no theft has been declared" in cli.fails(f"theft {line}")
    cli.ok(f"access-key create --account {ACCOUNT} --scope backup --name nightly --save backup.json")
    assert "keycluster theft lock-out --dry-run" in cli.ok("theft declare")
    assert "lock-out" in cli.fails("theft replace-roots --save-to roots")
    assert "first end all credentials" in cli.fails("theft rotate")

    shown, _ = dry_run(cli, monkeypatch, "theft lock-out")
    assert all(part in shown for part in ("user/billing", "scope backup (nightly)", field("shop.json", "account")))
    assert "give --save" in cli.fails("theft lock-out")
    assert "notes.txt exists" in cli.fails("theft lock-out --save notes.txt")
    with monkeypatch.context() as patch:  # As on a file system without modes.
        patch.setattr(system, "others_can_read", lambda _: True)
        patch.setattr(system, "make_private", lambda _: False)
        assert "--accept-risk readable-file" in cli.fails("theft lock-out --save new.json")
    assert "lock-out" in open_kinds(cli)

    with intercepted(monkeypatch, failing_at("LockOut", 1, unreachable)):
        cli.fails("theft lock-out --save new.json")
    with intercepted(monkeypatch, failing_at("DeactivateAccessKey", 2, unreachable)):
        exit_status, printed, said = cli.run("theft lock-out --save new.json")
    assert (exit_status, "new.json" in printed, "remaining: deactivate access key" in said) == (1, True, True), said
    for old in ("", "--endpoints backup.json", "--endpoints billing.json"):
        assert "UnrecognizedClient" in cli.fails(f"iam whoami {old}")
    assert Path("new.json").stat().st_mode & 0o777 == 0o600
    cli.ok(f"access-key create --account {ACCOUNT} --scope read --save monitor.json --endpoints new.json")
    assert cli.json("theft lock-out --save new.json")["LockedOutNow"] is False
    assert "access-key" not in open_kinds(cli, "--endpoints monitor.json")

    cli.ok("theft lock-out --again --save newer.json --endpoints new.json")
    assert "UnrecognizedClient" in cli.fails("theft status --endpoints monitor.json")


def test_roots_get_one_private_file_each_however_often_it_runs(cli, monkeypatch):
    lock_out(cli, monkeypatch)
    Path("mine").mkdir()
    (mine := Path("mine", f"{field('bank.json', 'account')}.json")).write_text("mine")
    assert f"{mine} exists" in cli.fails("theft replace-roots --save-to mine")
    assert "no account" in cli.fails("theft replace-roots --save-to roots --account 999999999999")
    with monkeypatch.context() as patch:
        patch.setattr(system, "others_can_read", lambda _: True)
        patch.setattr(system, "make_private", lambda _: False)
        assert "--accept-risk readable-file" in cli.fails("theft replace-roots --save-to roots")
    assert open_kinds(cli).count("root") == 3

    assert len(cli.json("theft replace-roots --save-to roots --account shop")["Roots"]) == 1
    with intercepted(monkeypatch, failing_at("ReplaceRootKey", 1, lambda: os.kill(os.getpid(), signal.SIGTERM))):
        assert "(1 done, 1 remaining)" in cli.fails("theft replace-roots --save-to roots")
    before = {path: path.read_text() for path in Path("roots").iterdir()}
    assert (len(before), len(cli.json("theft replace-roots --save-to roots")["Roots"])) == (2, 1)
    assert before.items() < {path: path.read_text() for path in Path("roots").iterdir()}.items()
    assert {path.stat().st_mode & 0o777 for path in Path("roots").iterdir()} == {0o600}
    assert cli.ok("theft replace-roots --save-to roots") == "no root needs a new access key"
    for name in TENANTS:
        cli.ok(f"key describe alias/app {new_root(name)}")


def test_keys_are_rotated_after_a_review_and_their_material_is_disabled(cli, monkeypatch):
    pair = cli.ok("key create --spec ECC_NIST_P256 --usage SIGN_VERIFY --endpoints bank.json")
    lock_out(cli, monkeypatch)
    outdated = listed(cli)["Theft"]["Review"]
    cli.ok("theft replace-roots --save-to roots")
    monkeypatch.setattr(status, "EXAMPLES_MAX", 2)
    shown = cli.run("theft status")[1]
    assert all(part in shown for part in ("PermitBulkChange", listed(cli)["Theft"]["Review"], "and 1 more"))
    assert "out of date" in cli.fails(f"theft rotate --reviewed {outdated}")
    status_code, printed, said = cli.run("theft rotate")
    assert (status_code, "--reviewed" in said) == (1, True)
    for review in (printed, shown):  # It doesn't depend on the list of changes, which has only recent ones.
        assert all(part in review.partition("in force now")[2] for part in ("  node n1 at", "with the scope all"))
    answers = [False, True]
    monkeypatch.setattr("keycluster.cli.region.thefts.rotation.has_terminal", lambda: True)
    monkeypatch.setattr("keycluster.cli.region.thefts.rotation.confirm", lambda _: answers.pop(0))
    assert "theft declare" in cli.fails("theft rotate")
    with intercepted(monkeypatch, failing_at("RotateExposedKey", 2, unreachable)):
        assert "remaining: rotate key" in cli.fails("theft rotate")
    assert "need your review" in cli.fails("theft rotate --json")  # The thief may have confirmed the first one.
    assert "PermitBulkChange" in cli.run("theft status")[1]
    again = f"theft rotate --reviewed {listed(cli)['Theft']['Review']}"
    assert cli.json(again)["Rotated"] in (1, 2)
    assert cli.json(again) == {"Rotated": 0, "Remaining": []}
    assert open_kinds(cli) == ["trail-review", "replacement", "material", "material", "material", "public-key"]
    of_bank = ["replacement", "material", "public-key"]
    assert open_kinds(cli, new_root("bank")) == open_kinds(cli, "--account bank") == of_bank
    assert "only an operator" in cli.fails(f"theft status --account shop {new_root('bank')}")
    rows = csv.DictReader(cli.run("theft status --kind material --csv")[1].splitlines())
    assert sorted(row["is_recently_used"] for row in rows) == ["False", "True", "True"]

    shown, value = dry_run(cli, monkeypatch, "theft disable-material")
    assert (shown.count("skipped: key"), len(value["Materials"])) == (2, 1)
    exit_status, printed, said = cli.run("theft disable-material")
    assert (exit_status, printed, said.count("was used lately\n")) == (1, "disabled 1 material of 1 key\n", 3), said
    cli.ok("theft disable-material --account shop --accept-risk recent-use")
    cli.fails(f"data decrypt --in shop.b64 {new_root('shop')}")
    cli.ok(f"data decrypt --in bank.b64 {new_root('bank')}")
    assert cli.ok("theft enable-material --account shop") == "enabled 1 material of 1 key"
    cli.ok(f"data decrypt --in shop.b64 {new_root('shop')}")

    assert "nothing was accepted" in cli.fails(f"theft accept replacement --subject {pair} mistyped")
    cli.ok(f"theft accept material --subject {field('bank.json', 'account')}")
    cli.ok("theft disable-material --accept-risk recent-use")
    cli.ok(f"data decrypt --in bank.b64 {new_root('bank')}")
    assert cli.json("theft accept replacement trail-review") == {"Accepted": {"replacement": 1, "trail-review": 1}}
    assert cli.json("theft accept public-key") == {"Accepted": {"public-key": 1}}
    assert cli.ok("theft status").endswith("no item is open")
    assert cli.ok("theft status --all").count("  done  ") == 2


@pytest.fixture
def provider(cli, region, monkeypatch):
    with company_provider(cli, region, monkeypatch) as provider:
        yield provider


@contextmanager
def renewed_before(name, stored, monkeypatch):
    """Holds these calls back until the command's session has been renewed."""
    real, first = KeyClient._call, stored.key_id
    stored.shorten_session(1.5 * (time.time() - stored.read()["session"]["began"]["date"] + 4))

    async def call(client, operation, request, timeout):
        with anyio.fail_after(60):
            while operation.name == name and own_key_id(client) == first:
                await anyio.sleep(0.05)
        return await real(client, operation, request, timeout)

    with monkeypatch.context() as patch:
        patch.setattr(KeyClient, "_call", call)
        yield


def test_an_operator_who_has_signed_on_needs_ten_commands_and_three_approvals(cli, provider, tmp_path, monkeypatch):
    monkeypatch.setenv("KEYCLUSTER_APPROVALS", str(tmp_path / "approvals"))
    with officers_at_work(tmp_path / "approvals"):
        cli.ok(f"region quorum set {' '.join(officer_options(tmp_path))}")
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", "company.json")
    cli.ok("login --scope custody")
    stored = LoginFile(tmp_path / "state")
    with officers_at_work(tmp_path / "approvals") as approved:
        cli.ok("theft declare")
        assert "new CA certificate" in cli.ok("endpoints update")
        cli.ok("theft lock-out --dry-run")
        # A renewal that the region's outage has interrupted leaves such a token, which the lock-out makes too old.
        login = stored.read()
        token = {"text": provider.identity_token(), "received": login["session"]["began"], "session_name": "alice"}
        stored.path.write_text(json.dumps(login | {"unused_token": token}))
        assert "leave out --save" in cli.fails("theft lock-out --save needless.json")
        time.sleep(1)  # Tokens' times are whole seconds.
        assert cli.json("theft lock-out")["Deactivated"] == 4
        cli.ok("theft replace-roots --save-to roots")
        assert rotate(cli)["Rotated"] == 3
        with renewed_before("DisableExposedMaterial", stored, monkeypatch):
            assert "3 materials" in cli.ok("theft disable-material --accept-risk recent-use")
        cli.ok("theft accept trail-review")
        cli.ok(f"access-key create --account {ACCOUNT} --operator --save safe.json")
    assert (len(approved), provider.grants.count("device")) == (3, 1)
    cli.ok("theft status --endpoints safe.json")


def test_a_credential_process_gets_a_new_session_after_a_lock_out(cli, provider):
    cli.ok(f"login --role arn:aws:iam::{ACCOUNT}:role/developer --endpoints company.json")
    before = json.loads(cli.ok("env --format process --endpoints company.json"))["AccessKeyId"]
    cli.ok("theft declare")
    cli.ok("theft lock-out --save operator.json")
    assert json.loads(cli.ok("env --format process --endpoints company.json"))["AccessKeyId"] != before


def test_the_review_shows_each_field_by_which_a_thief_can_take_over_an_entry(cli):
    cli.ok("theft declare")
    cli.ok("endpoints update")
    for name in ("first", "second"):
        Path(f"{name}.pem").write_text(new_ca().pem)
    Path("keys.json").write_bytes(key_set(TokenIssuer()))
    Path("guardrail.json").write_text(policy(deny("kms:Sign")))
    seen = [listed(cli)["InForce"]]
    for line in (
        "region address set https://127.0.0.1:1 --ca-file first.pem",
        "region address set https://127.0.0.1:1 --ca-file second.pem",
        f"iam issuer register {URL} --jwks keys.json --audience first",
        f"iam issuer register {URL} --jwks keys.json --audience first --audience second",
        "account close bank",
        "account guardrail set guardrail.json",
        "account organisation add o-a1b2c3d4e5 123456789012 --path r-ab12",
        "account organisation add o-a1b2c3d4e5 123456789012 --path r-cd34",
    ):
        cli.ok(line)
        seen.append(listed(cli)["InForce"])
        assert seen[-1] not in seen[:-1], line
    with officers_at_work(Path("approvals").absolute()):
        cli.ok(f"region quorum set {' '.join(officer_options(Path.cwd()))} --approvals approvals")
    assert sum(line.startswith("officer ") for line in listed(cli)["InForce"]) == 3
    found = {"document_url": "https://a.example", "allowed_hosts": ("b.example",), "ca_fingerprints": ("c0ffee",)}
    source = discovery_source(IssuerDiscovery(**found, has_bearer_token=False))
    assert all(part in source for part in ("a.example", "b.example", "c0ffee"))
