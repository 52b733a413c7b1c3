"""The commands with which an operator reads all accounts and cleans up after a leak, against a real node."""

import csv
import io
import json
from dataclasses import replace
from pathlib import Path
from string import Template

import pytest

from keycluster import Credentials, SyncKeyClient, read_endpoints
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, policy
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.site.page import blocks
from tests.support.waiting import wait_for

RUNBOOK = Path(__file__).parents[3] / "docs/incidents/stolen-credentials.md"


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("auditor") / "region", "--nodes", "1") as started:
        yield started


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    return CommandLine(region, tmp_path, capfd, monkeypatch)


@pytest.fixture(scope="module")
def company(region):
    """Two customers grant their key to the platform's role, and `globex` also to a stranger."""
    endpoints, clients, keys = read_endpoints(region.endpoints_file), {}, {}
    with SyncKeyClient(endpoints) as operator:
        made = {name: operator.create_account(name=name) for name in ("platform", "acme", "globex")}
    for name, one in made.items():
        clients[name] = replace(endpoints, credentials=Credentials(one.access_key_id, one.secret_access_key))
    with SyncKeyClient(clients["platform"]) as platform:
        trust = trust_policy({"AWS": made["platform"].account})
        role = platform.iam.create_role(role_name="app", assume_role_policy_document=trust).role.arn
    for name, grantees in (("acme", [role]), ("globex", [role, "arn:aws:iam::999900001111:root"])):
        with SyncKeyClient(clients[name]) as customer:
            keys[name] = customer.create_key().key_metadata.arn
            for grantee in grantees:
                customer.create_grant(key_id=keys[name], grantee_principal=grantee, operations=["Decrypt"])
    return {"role": role, "keys": keys, "endpoints": clients, "ids": {name: one.account for name, one in made.items()}}


def shared(review):
    return [finding["Detail"] for finding in review["Findings"] if finding["Kind"] == "shared-key"]


@pytest.mark.parametrize("trusted", ["role", "account"])
def test_a_review_leaves_out_only_trusted_principals(cli, company, trusted):
    assert len(shared(cli.json("account review --account globex"))) == 2
    review = cli.json(f"account review --account globex --trust {company['role'] if trusted == 'role' else 'platform'}")
    [finding] = shared(review)
    assert ("999900001111" in finding, review["TrustedFindings"]) == (True, 1)


def test_another_role_of_a_trusted_roles_account_is_reported(cli, company):
    assert len(shared(cli.json(f"account review --account acme --trust {company['role']}2"))) == 1


def test_all_accounts_are_reviewed_in_each_format(cli, company):
    line = "account review --all-accounts --trust platform"
    found = {one.get("Name"): len(shared(one["Review"])) for one in cli.json(line)["Accounts"]}
    assert (found["acme"], found["globex"]) == (0, 1)
    rows = [row for row in csv.DictReader(io.StringIO(cli.ok(f"{line} --csv"))) if row["kind"] == "shared-key"]
    assert [row["name"] for row in rows] == ["globex"]
    assert f"globex ({company['ids']['globex']})" in cli.ok(line)


@pytest.mark.parametrize("option", ["--account nobody", "--account 999999999999", "--trust nobody"])
def test_a_mistyped_account_is_no_all_clear(cli, company, option):
    assert "no account" in cli.fails(f"account review {option}")


def test_only_the_scope_audit_reviews_all_accounts(cli, company):
    for scope in ("audit", "daily"):
        cli.ok(f"access-key create --account platform --scope {scope} --save {scope}.json")
    assert len(cli.json("account review --all-accounts --endpoints audit.json")["Accounts"]) == 4
    assert cli.fails("account review --all-accounts --endpoints daily.json").count("scope audit") == 1


def test_a_leaked_keys_grants_are_listed_and_revoked(cli, company):
    with SyncKeyClient(company["endpoints"]["acme"]) as acme:
        key = acme.create_key().key_metadata.arn
        acme.iam.create_user(user_name="leaky")
        acme.iam.put_user_policy(user_name="leaky", policy_name="p", policy_document=policy(allow("kms:*")))
        leaked = acme.iam.create_access_key(user_name="leaky").access_key
        grant = {"key_id": key, "grantee_principal": company["role"], "operations": ["Decrypt"]}
        honest = acme.create_grant(**grant).grant_id
        credentials = Credentials(leaked.access_key_id, leaked.secret_access_key)
        with SyncKeyClient(replace(company["endpoints"]["acme"], credentials=credentials)) as thief:
            stolen = {thief.create_grant(**grant).grant_id for _ in range(3)}
        option = f"--made-by {leaked.access_key_id}"
        assert {one["GrantId"] for one in cli.json(f"grant list {option}")["Grants"]} == stolen
        status, _, said = cli.run(f"grant list {option[:-1]}")
        assert (status, "has no access key" in said) == (1, True)
        assert "3 grants" in cli.ok(f"grant revoke {option} --dry-run")
        assert {one["GrantId"] for one in cli.json(f"grant revoke {option}")["Grants"]} == stolen
        assert [one.grant_id for one in acme.list_grants(key_id=key).grants] == [honest]


def test_the_runbooks_steps_replace_a_users_stolen_key_and_keep_its_named_grant(cli, company):
    def steps(number, **variables):
        block = blocks("sh", RUNBOOK.read_text())["An application's access key"][number]
        lines = (Template(line.partition("#")[0]).substitute(variables).strip() for line in block.splitlines())
        return "".join(cli.ok(line.removeprefix("keycluster ")) for line in lines if line)

    cli.ok("account create payments --save payments.json")
    key = cli.json("key create --endpoints payments.json")["KeyMetadata"]["Arn"]
    for line in (
        "user create old",
        "policy put p --user old --allow kms:* --on *",
        "access-key create --user old --save app.json",
    ):
        cli.ok(f"iam {line} --endpoints payments.json")
    with SyncKeyClient(read_endpoints("payments.json")) as team:
        team.iam.update_user(user_name="old", new_user_name="app")
    stolen = json.loads(Path("app.json").read_text())["access_key_id"]
    create = f"grant create {key} {company['role']} --allow Decrypt --name storage --endpoints"
    grant_id = cli.json(f"{create} app.json")["GrantId"]

    shown = steps(0, STOLEN=stolen)
    assert all(text in shown for text in ("--user app", grant_id))
    steps(1, NAME="app")
    assert cli.ok("iam whoami --endpoints new.json").strip().endswith(":user/app")
    cli.ok(f"{create} new.json")
    assert cli.json(f"grant revoke --made-by {stolen}")["Grants"] == []
    assert grant_id in cli.ok(f"grant list {key} --endpoints payments.json")


@pytest.mark.parametrize("line", ["grant list", "grant revoke KEY", "grant list KEY --made-by AKIAX"])
def test_grants_are_named_in_one_way(cli, line):
    status, _, said = cli.run(line)
    assert (status, "give either" in said) == (2, True)


def test_a_disabled_key_leaves_a_json_line_in_a_log_of_the_default_format(cli, region):
    key = cli.json("key create")["KeyMetadata"]["Arn"]
    cli.ok(f"key disable {key}")

    def logged():
        lines = (region.folder / "dev.log").read_text().splitlines()
        return [json.loads(line) for line in lines if "DisableKey" in line and key in line]

    wait_for(logged)
    assert logged()[0]["event"] == "audited write"
