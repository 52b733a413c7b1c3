"""`keycluster operator …`, and the names, expiry and last use of permanent keys, against a real node."""

import json
import re
import time
from functools import partial
from pathlib import Path

import pytest

from keycluster import errors
from keycluster.cluster.schema.iam.people import person_id
from tests.support.officers import officer_options, run_approved
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import dev_region
from tests.support.region.hosts import Hosts
from tests.support.region.people import CLIENT_ID, PROVIDER, sign_on
from tests.support.token_issuer import URL, TokenIssuer, key_set

ACCOUNT = "123456789012"


@pytest.fixture(scope="module")
def shared_region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("operators") / "region", "--nodes", "1") as started:
        yield started


def set_quorum(directory):
    (folder := directory / "quorum").mkdir()
    return run_approved(folder, "region", "quorum", "set", *officer_options(folder))[0]


def with_provider(cli):
    Path("keys.json").write_bytes(key_set(TokenIssuer()))
    cli.ok(f"iam issuer register {PROVIDER} --audience {CLIENT_ID} --jwks keys.json")
    return cli


@pytest.fixture
def cli(shared_region, tmp_path, capfd, monkeypatch):
    cli = with_provider(CommandLine(shared_region, tmp_path, capfd, monkeypatch))
    for scope in ("daily", "read"):
        cli.ok(f"operator bind {scope} --issuer {PROVIDER} --group {scope} --scope {scope}")
    return cli


@pytest.fixture
def log_in(shared_region):
    return partial(sign_on, shared_region.endpoints_file)


@pytest.fixture
def new_region(tmp_path, capfd, monkeypatch):
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        yield CommandLine(region, tmp_path, capfd, monkeypatch), partial(sign_on, region.endpoints_file)


def test_bind_takes_an_issuer_and_audience_only_if_there_is_no_other_choice(new_region):
    cli, _ = new_region
    bind = "operator bind on-call --group on-call --scope daily"
    assert "no bindings" in cli.ok("operator list")
    assert "keycluster iam issuer register URL --audience CLIENT_ID" in cli.fails(bind)
    Path("keys.json").write_bytes(key_set(TokenIssuer()))
    cli.ok(f"iam issuer register {URL} --jwks keys.json")
    assert "give --issuer" in cli.fails(bind)  # A cluster's pods aren't meant.
    assert "give --audience" in cli.fails(f"{bind} --issuer {URL}")
    assert f"keycluster iam issuer register {PROVIDER} " in cli.fails(f"{bind} --issuer {PROVIDER}")
    binding = with_provider(cli).json(bind)["Binding"]
    assert (binding["Issuer"], binding["Audience"], binding["ClaimName"]) == (PROVIDER, CLIENT_ID, "groups")
    cli.ok("iam issuer register https://ci.example.com --audience a --audience b --jwks keys.json")
    assert f"https://ci.example.com, {PROVIDER}" in cli.fails(bind)
    job = "operator bind job --claim sub=a=b --scope accounts --audience b"
    assert "--accounts-max" in cli.fails(job)
    assert "from https://ci.example.com for b with sub=a=b" in cli.ok(f"{job} --accounts-max 5")
    assert "accounts, 5 left" in cli.ok("operator list")
    assert "may be able to choose" in cli.fails(f"operator bind x --issuer {PROVIDER} --claim name=a --scope read")


def test_under_a_quorum_giving_access_needs_approval_and_ending_it_does_not(new_region, tmp_path):
    cli, log_in = new_region
    status, _, said = with_provider(cli).run("operator bind custody --group custody --scope custody")
    assert (status, "acts as daily" in said) == (0, True)
    # Nobody has approved it.
    assert "binding custody gives the scope custody to identity tokens from" in set_quorum(tmp_path)
    alice = log_in("alice", "custody")

    def approved(line):
        (folder := tmp_path / line.split()[1]).mkdir()
        return json.loads(run_approved(folder, *f"{line} {alice} --json".split())[0])

    assert approved("operator bind second --group second --scope custody")["ActsAsDaily"] is False
    bob = log_in("bob", "second")
    assert not cli.json(f"operator reinstate bob {alice}")["WasRevoked"]
    cli.ok(f"operator revoke bob {alice}")
    cli.fails(f"operator list {bob}")
    assert approved("operator reinstate bob")["WasRevoked"]
    bob = log_in("bob", "second")
    cli.ok(f"operator unbind second {alice}")
    cli.fails(f"operator list {bob}")


def test_a_person_is_named_by_a_unique_name_or_an_id(cli, log_in):
    first, second = (log_in(subject, "read", email="pat@example.com") for subject in ("u1", "u2\x1b[2J"))
    first_id = person_id(PROVIDER, "u1")
    impostor = log_in("u3", "read", email=first_id)
    said = cli.fails("operator revoke pat@example.com")
    assert (said.count("candidates: PERSON"), first_id in said, "\x1b" in said) == (2, True, False)
    assert "operator list" in cli.fails("operator revoke nobody")
    for wrong in ("", f"pat --issuer {PROVIDER}", "--subject u1"):
        assert cli.run(f"operator revoke {wrong}")[0] == 2
    assert f"keycluster operator left-behind {first_id}" in cli.ok(f"operator revoke {first_id}")
    cli.fails(f"operator list {first}")
    cli.ok(f"operator list {impostor}")
    listed = cli.ok(f"operator list {second}")
    assert (re.search(rf"pat@example.com +revoked +read .* {first_id} +u1 ", listed) is not None, "\x1b" in listed) == (
        True,
        False,
    )


def test_revoking_a_stranger_warns_and_keeps_them_out(cli, log_in):
    stranger = f"--issuer {PROVIDER} --subject stranger"
    assert "isn't revoked" in cli.fails(f"operator reinstate {stranger}")
    assert "no record of this person" in cli.fails(f"operator left-behind {stranger}")
    status, _, said = cli.run(f"operator revoke {stranger}")
    assert (status, "warning: This person has never signed on" in said) == (0, True)
    with pytest.raises(errors.AccessDeniedException):
        log_in("stranger", "daily")
    cli.ok(f"operator reinstate {stranger}")
    log_in("stranger", "daily")


def test_left_behind_finds_what_a_person_made_in_any_account_and_its_commands_end_it(new_region, tmp_path):
    cli, log_in = new_region
    with_provider(cli).ok("operator bind custody --group custody --scope custody")
    for scope, more in (("accounts", "--accounts-max 2"), ("daily", ""), ("read", ""), ("audit", "")):
        cli.ok(f"operator bind {scope} --group {scope} --scope {scope} {more}")
    cli.ok("account create tenant --save tenant.json")
    trust = {"Effect": "Allow", "Action": "sts:AssumeRoleWithWebIdentity"}
    host, tenant = PROVIDER.removeprefix("https://"), cli.json("account describe tenant")["Account"]
    trust["Principal"] = {"Federated": f"arn:aws:iam::{tenant}:oidc-provider/{host}"}
    trust["Condition"] = {"StringEquals": {f"{host}:sub": "leaver"}}
    Path("trust.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [trust]}))
    role = cli.ok("iam role create admin --trust-policy trust.json --endpoints tenant.json")
    cli.ok("iam policy put all --role admin --allow * --on * --endpoints tenant.json")
    cli.ok("iam user create app --endpoints tenant.json")
    cli.ok("iam access-key create --user app --save others.json --endpoints tenant.json")

    in_role = log_in("leaver", "none", role=role)
    user_key = cli.json(f"iam access-key create --user app --save app.json {in_role}")["AccessKeyId"]
    grant = cli.ok(f"grant create {cli.ok(f'key create {in_role}')} user/app --allow Decrypt {in_role}")
    root_key = cli.json(f"account create own --save own.json {log_in('leaver', 'accounts')}")["AccessKeyId"]
    set_quorum(tmp_path)
    run_approved(tmp_path, *f"node create-token --az b {log_in('leaver', 'custody')}".split())

    daily = log_in("colleague", "daily")
    found = cli.json(f"operator left-behind leaver {daily}")
    assert {key["AccessKeyId"] for key in found["AccessKeys"]} == {user_key, root_key}
    assert ([one["GrantId"] for one in found["Grants"]], [one["Name"] for one in found["Accounts"]]) == (
        [grant],
        ["own"],
    )
    assert cli.json(f"operator left-behind leaver {log_in('auditor', 'audit')}") == found
    status, printed, said = cli.run(f"operator left-behind leaver {log_in('reader', 'read')}")
    assert (status, user_key in printed, "incomplete: searching the grants needs" in said) == (1, True, True)
    assert cli.ok("operator left-behind colleague").count("\nno ") == 4

    printed = cli.ok(f"operator left-behind leaver {daily}")
    keys, grants, tokens, accounts = re.findall(r"^to \w+ \w+: keycluster (.*)", printed, re.MULTILINE)
    [token] = found["JoinTokens"]
    lines = keys.replace(" ID", f" {user_key}"), keys.replace(" ID", f" {root_key}"), grants
    for line in (*lines, tokens.replace(" ID", f" {token['TokenId']}"), accounts.replace("ACCOUNT", "own")):
        cli.ok(f"{line} {daily}")
    after = cli.json("operator left-behind leaver")
    assert (after["AccessKeys"], after["Grants"], after["JoinTokens"]) == ([], [], [])
    assert after["Accounts"][0]["State"] == "Suspended"


def test_records_of_an_account_name_the_person_and_an_untracked_key_is_not_called_unused(cli, log_in):
    cli.ok(f"operator bind sales --issuer {PROVIDER} --group sales --scope accounts --accounts-max 1")
    key = cli.json(f"account create sold --save sold.json {log_in('seller', 'sales')}")["AccessKeyId"]
    cli.ok("key list --endpoints sold.json")
    seller = person_id(PROVIDER, "seller")
    assert re.search(rf" sold .* {seller} ", cli.ok("account list"))
    assert seller in cli.ok("account describe sold")
    assert re.search(rf"{key} .* not tracked\n", cli.ok("operator left-behind seller"))
    assert not cli.json(f"access-key deactivate {key} --dry-run")["LastUse"]["IsKnown"]
    assert "no person" in cli.fails(f"account suspend --created-by {person_id(PROVIDER, 'nobody')}")
    assert f"operator revoke {seller}" in cli.fails(f"account suspend --created-by {seller}")
    cli.ok(f"operator revoke {seller}")
    assert [one["Name"] for one in cli.json(f"account suspend --created-by {seller}")["Accounts"]] == ["sold"]


def test_a_dry_run_of_a_closure_works_with_any_scope_and_knows_that_a_binding_prevents_it(cli, log_in):
    cli.ok("account create closing --save closing.json")
    status, printed, said = cli.run(f"account close closing --dry-run {log_in('closer', 'daily')}")
    assert (status, "effect: Its users" in printed, "incomplete: The access that" in said) == (1, True, True)
    assert "binding daily records" in cli.fails(f"account close {ACCOUNT} --dry-run")


def test_a_permanent_key_has_a_name_a_creator_an_expiry_and_a_last_use(cli):
    def entry():
        return next(key for key in cli.json("operator list")["AccessKeys"] if key["AccessKeyId"] == made["AccessKeyId"])

    made = cli.json(
        f"access-key create --account {ACCOUNT} --scope audit --name 'night job' --expires 90d --save j.json"
    )
    assert made["Expires"] == entry()["Expires"] == pytest.approx(time.time() + 90 * 86_400, abs=600)
    assert "LastUsed" not in entry()
    cli.ok("account list --endpoints j.json")
    assert entry()["LastUsed"] == pytest.approx(time.time(), abs=600)
    assert "This access key is in use" in cli.ok(f"access-key deactivate {made['AccessKeyId']} --dry-run")
    assert re.search(rf"{made['AccessKeyId']} .* UTC +{entry()['Creator']} +night job", cli.ok("access-key list"))
    day = time.strftime("%Y-%m-%d", time.gmtime(time.time() + 30 * 86_400))
    assert (
        f"expires at {day}" in cli.run(f"access-key create --account {ACCOUNT} --scope read --expires {day}T12:00")[2]
    )
    for scope in ("", "--operator", "--scope all"):
        assert cli.run(f"access-key create --account {ACCOUNT} {scope} --expires 1d")[0] == 2


@pytest.mark.parametrize(
    "option", ["--expires=2020-01-01", "--expires=59s", "--expires=9999w", "--expires=x", "--name=é"]
)
def test_a_bad_name_or_expiry_is_a_usage_error(cli, option):
    with pytest.raises(SystemExit, match="2"):
        cli.run(f"access-key create --account {ACCOUNT} --scope read {option}")


@pytest.mark.slow
def test_ending_a_theft_names_the_removed_bindings_and_last_uses_outlast_a_restart(tmp_path, request):
    hosts = Hosts(tmp_path)
    request.addfinalizer(hosts.end)
    hosts.configure("n", az="a")
    hosts.init("n")
    hosts.start("n")
    (tmp_path / "keys.json").write_bytes(key_set(TokenIssuer()))
    hosts.run("iam", "issuer", "register", PROVIDER, "--audience", CLIENT_ID, "--jwks", "keys.json")
    for name in ("admins", "on-call"):
        hosts.run("operator", "bind", name, "--group", name, "--scope", "daily")
    hosts.run("access-key", "create", "--account", ACCOUNT, "--save", "root.json")
    hosts.run("key", "list", "--endpoints", "root.json")
    hosts.stop("n")
    printed = hosts.run("access-key", "recover", *hosts.config("n"), "--save", "new.json", "--deactivate-others")
    assert "all bindings are removed (admins, on-call)" in printed
    hosts.start("n")
    keys = json.loads(hosts.run("access-key", "list", "--json", "--endpoints", "new.json"))["AccessKeys"]
    first, root, _ = sorted(keys, key=lambda key: key["Created"])
    assert ("LastUsed" in first, "LastUsed" in root) == (True, False)
