"""The commands that open, suspend and close accounts, against a real node."""

import json
from pathlib import Path

import pytest

from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

OPERATOR = "123456789012"


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("accounts") / "region", "--nodes", "1") as started:
        yield started


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    return CommandLine(region, tmp_path, capfd, monkeypatch)


def write_policy(name, **statement):
    Path(name).write_text(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


def test_creating_an_account_again_changes_neither_it_nor_its_file(cli):
    first = cli.json("account create acme --save acme.json")
    saved = Path("acme.json").read_text()
    assert json.loads(saved)["secret_access_key"] not in json.dumps(first)
    again = cli.json("account create acme --save acme.json")
    assert (first["IsNew"], again["IsNew"], again["Account"]) == (True, False, first["Account"])
    assert Path("acme.json").read_text() == saved
    status, _, said = cli.run("account create acme --save other.json")
    assert (status, Path("other.json").exists()) == (0, False)
    assert "access-key create --account acme" in said
    assert "AlreadyExists" in cli.fails("account create acme --id 999988887777 --save other.json")


def test_no_account_is_created_if_its_secret_cannot_be_saved(cli):
    Path("taken.json").write_text("mine")
    for file in ("taken.json", "missing/new.json"):
        assert file in cli.fails(f"account create unsaved --save {file}")
    assert Path("taken.json").read_text() == "mine"
    assert "no account unsaved" in cli.fails("account describe unsaved")
    assert len(cli.fails(f"account describe {'x' * 100_000}")) < 300


def test_an_account_can_begin_with_a_role(cli):
    write_policy("trust.json", Effect="Allow", Principal={"AWS": OPERATOR}, Action="sts:AssumeRole")
    runs = [cli.json("account create keyless --trust-policy trust.json --role-name boss") for _ in range(2)]
    assert [(run["IsNew"], run["RoleArn"].endswith(":role/boss")) for run in runs] == [(True, True), (False, True)]


@pytest.mark.parametrize(
    "line",
    [
        "account create Upper --save a.json",
        "account create 1234 --save a.json",
        "account create fine --save a.json --role-name boss",
        "account suspend",
        "account suspend acme --created-by AKIAOHJP7KI5MBAEKO7X",
        "account close acme --days 6",
        f"access-key create --account {OPERATOR} --scope accounts",
        f"access-key create --account {OPERATOR} --accounts-max 3",
    ],
)
def test_a_mistaken_command_exits_with_2(cli, line):
    try:
        status = cli.run(line)[0]
    except SystemExit as stop:
        status = stop.code
    assert status == 2


def test_a_rate_limit_is_set_for_one_account_or_for_all(cli):
    cli.ok("account create limited --save limited.json")
    assert "no limit" in cli.ok("account quota limited")
    cli.ok("account quota --all-accounts --calls-per-second 5000")
    assert "5,000, as for all accounts" in cli.ok("account quota limited")
    assert cli.json("account quota limited --calls-per-second 7")["CallsPerSecond"] == 7
    assert cli.json("account quota limited --calls-per-second none")["CallsPerSecond"] == 5_000
    assert "has no rate limit" in cli.ok("account quota --all-accounts --calls-per-second none")
    for wrong in (
        "limited --calls-per-second 0",
        "--all-accounts",
        "--all-accounts --keys 5",
        "limited --all-accounts",
    ):
        with pytest.raises(SystemExit, match="2"):
            cli.run(f"account quota {wrong}")


def test_access_key_create_says_whose_account_it_is_and_commands_take_names(cli):
    assert "account 555566667777 is new" in cli.run("access-key create --account 555566667777 --save old.json")[2]
    cli.ok("key create --endpoints old.json")
    cli.ok("account name 555566667777 old")
    wait_for(lambda: cli.json("account describe old")["Keys"])  # A new region begins to count after a moment.
    said = cli.run("access-key create --account old --save second.json")[2]
    assert "account old (555566667777) already existed, with 1 key" in said
    assert cli.json("account quota old --keys 5")["Account"] == "555566667777"
    assert "1 of 5" in cli.ok("account describe old")
    assert cli.json("account organisation add o-a1b2c3d4e5 old")["Account"] == "555566667777"
    assert "o-a1b2c3d4e5" in cli.ok("account organisation remove old --dry-run")
    assert "no account typo" in cli.fails("access-key create --account typo --save typo.json")


def test_one_command_ends_a_stolen_onboarding_key_and_suspends_its_accounts(cli):
    key = cli.json(f"access-key create --account {OPERATOR} --scope accounts --accounts-max 3 --save stolen.json")
    cli.ok("account create honest --save honest.json")
    for name in ("one", "two"):
        cli.ok(f"account create {name} --save {name}.json --endpoints stolen.json")
    assert "honest" in cli.ok("account list --endpoints stolen.json")
    assert "Active" in cli.ok("account describe one --endpoints stolen.json")
    assert "accounts, 1 left" in cli.ok("access-key list")
    suspend = f"account suspend --created-by {key['AccessKeyId']}"
    assert "deactivated permanently" in cli.ok(f"{suspend} --dry-run")
    for _ in range(2):
        assert sorted(each["Name"] for each in cli.json(suspend)["Accounts"]) == ["one", "two"]
    cli.fails("account create three --save three.json --endpoints stolen.json")
    assert "suspended" in cli.fails("key list --endpoints one.json")
    assert "no account typo" in cli.fails("account suspend honest typo")
    cli.ok("key list --endpoints honest.json")
    cli.ok("account resume one two honest")
    cli.ok("key list --endpoints one.json")


@pytest.mark.parametrize("scope", ["all", "daily", "accounts"])
def test_the_undo_of_a_suspension_names_no_endpoints_file_that_would_be_refused(cli, scope):
    name, most = f"undone-by-{scope}", "--accounts-max 1" if scope == "accounts" else ""
    cli.ok(f"access-key create --account {OPERATOR} --scope {scope} {most} --save own.json")
    cli.ok(f"account create {name} --save root.json {'--endpoints own.json' if most else ''}")
    suspend = f"account suspend {name} --endpoints own.json"
    undo = f"keycluster --endpoints {'own.json' if scope == 'all' else 'FILE_WITH_SCOPE_ALL'} account resume {name}"
    assert cli.json(f"{suspend} --dry-run")["UndoCommand"] == undo
    assert undo in cli.run(suspend)[2]
    assert (cli.run(f"account resume {name} --endpoints own.json")[0] == 0) == (scope == "all")


def test_a_long_unknown_name_is_shortened_in_the_error(cli):
    assert len(cli.fails(f"account describe {'a' * 100_000}")) < 300


def test_created_by_does_not_end_the_commands_own_access_key(cli, region):
    assert "own access key" in cli.fails(f"account suspend --created-by {region.read()['access_key_id']}")


def test_a_dry_run_of_a_closure_names_who_loses_access_and_resume_cancels_it(cli):
    cli.ok("account create leaving --save leaving.json")
    cli.ok("key create --alias alias/a --endpoints leaving.json")
    cli.ok(f"grant create alias/a arn:aws:iam::{OPERATOR}:root --allow Decrypt --endpoints leaving.json")
    assert cli.json("account close leaving --dry-run")["Warnings"] == [f"Account {OPERATOR} loses access by 1 grant."]
    assert cli.json("account describe leaving")["State"] == "Active"
    cli.ok("account close leaving --days 7")
    assert "not yet" in cli.ok("account describe leaving")
    assert "closure is cancelled" in cli.ok("account resume leaving")
    assert "alias/a" in cli.ok("alias list --endpoints leaving.json")


def test_a_guardrail_is_shown_and_its_removal_prints_the_previous_one(cli):
    write_policy("guardrail.json", Effect="Deny", Action="kms:GenerateRandom", Resource="*")
    assert "custody" in cli.ok("account guardrail set guardrail.json")
    assert cli.ok("account guardrail show") == Path("guardrail.json").read_text()
    assert "kms:GenerateRandom" in cli.run("account guardrail remove")[2]
    assert "Policy" not in cli.json("account guardrail show")


def test_a_guardrails_dry_run_shows_the_changes_and_whose_access_would_end(cli):
    platform = cli.json("account create storage --id 111122223333 --save storage.json")["Account"]
    cli.ok("account create customer --save customer.json")
    key = cli.ok("key create --endpoints customer.json")
    cli.ok(f"grant create {key} arn:aws:iam::{platform}:root --allow Decrypt --endpoints customer.json")
    for name, account in (("right.json", platform), ("wrong.json", "111122223334")):
        others = {"StringNotEquals": {"aws:PrincipalAccount": ["${aws:ResourceAccount}", OPERATOR, account]}}
        write_policy(name, Effect="Deny", Principal="*", Action="kms:Decrypt", Resource="*", Condition=others)
    assert "Nobody loses access" in cli.ok("account guardrail set right.json --dry-run")
    cli.ok("account guardrail set right.json")
    try:
        printed = cli.ok("account guardrail set wrong.json --dry-run")
        assert f'remove "{platform}"; add "111122223334"' in printed
        assert f"warning: Account storage ({platform}) loses Decrypt on 1 key, by statement 1." in printed
        [loss] = cli.json("account guardrail set wrong.json --dry-run")["Losses"]
        assert (loss["AccountName"], loss["Count"], loss["IsCertain"]) == ("storage", 1, True)
        cli.ok(f"access-key create --account {OPERATOR} --scope daily --save daily.json")
        status, printed, said = cli.run("account guardrail set wrong.json --dry-run --endpoints daily.json")
        assert (status, "111122223334" in printed, "Nobody" in printed, "incomplete" in said) == (1, True, False, True)
    finally:
        cli.ok("account guardrail remove")


def test_a_faulty_guardrail_gets_the_same_error_in_a_dry_run(cli):
    Path("deep.json").write_text("[" * 130_000)
    write_policy("allow.json", Effect="Allow", Action="kms:*", Resource="*")
    write_policy("aws.json", Effect="Deny", Principal="*", Action=["s3:*", "kms:*", "sqs:*"], Resource="*")
    for file, cause in (("deep", "nested too deeply"), ("allow", "can only deny"), ("aws", '"s3:*", "sqs:*" match no')):
        for option in ("", "--dry-run"):
            assert cause in cli.fails(f"account guardrail set {file}.json {option}")


def test_a_guardrail_leaves_an_operator_the_search_of_custody_changes(cli):
    cli.ok("account create curious --save curious.json")
    write_policy("guardrail.json", Effect="Deny", Action="cloudtrail:*", Resource="*")
    cli.ok("account guardrail set guardrail.json")
    try:
        cli.ok("audit query --custody")
        for line in ("audit query", "audit query --custody --endpoints curious.json"):
            assert "guardrail" in cli.fails(line)
    finally:
        cli.ok("account guardrail remove")


def test_reset_policy_returns_a_key_to_its_account(cli):
    cli.ok("account create locked --save locked.json")
    write_policy("policy.json", Effect="Allow", Principal="*", Action="kms:PutKeyPolicy", Resource="*")
    key = cli.ok("key create --policy policy.json --endpoints locked.json")
    cli.fails(f"key disable {key} --endpoints locked.json")
    cli.ok(f"key reset-policy {key}")
    cli.ok(f"key disable {key} --endpoints locked.json")
