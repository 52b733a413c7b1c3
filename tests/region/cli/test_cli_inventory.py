"""`key list --all-accounts` and `--csv`, and `audit query --by-key`, against a real node."""

import csv
import io
import json
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keycluster import Credentials, SyncKeyClient, errors, read_endpoints
from keycluster.cli.common import completeness
from keycluster.cli.keys import key_inventory
from keycluster.client.operations import Operations
from tests.support.policy_region import allow, policy
from tests.support.region.cli_shell import CommandLine
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region

NAMES = ("platform", "acme", "paused", "leaving")


@pytest.fixture(scope="module")
def company(tmp_path_factory):
    """Each account has a key that the platform may use, and `acme` also three that it may not."""
    folder = tmp_path_factory.mktemp("company")
    with dev_region(folder / "region", "--nodes", "1") as region, ExitStack() as stack:
        endpoints, clients, keys = read_endpoints(region.endpoints_file), {}, {}
        operator = stack.enter_context(SyncKeyClient(endpoints))
        made = {name: operator.create_account(name=name) for name in NAMES}
        ids = {name: one.account for name, one in made.items()}
        for scope in ("audit", "daily", "accounts"):
            limit = {"accounts_max": 1} if scope == "accounts" else {}
            made[scope] = operator.create_scoped_access_key(account=ids["platform"], scope=scope, **limit)
        for name, one in made.items():
            secret = {"access_key_id": one.access_key_id, "secret_access_key": one.secret_access_key}
            (folder / f"{name}.json").write_text(json.dumps(region.read() | secret))
            clients[name] = stack.enter_context(SyncKeyClient(replace(endpoints, credentials=Credentials(**secret))))
        for name in NAMES:
            shared = policy(allow("kms:*", ids[name]), allow("kms:*", ids["platform"]))
            keys[name] = clients[name].create_key(policy=shared).key_metadata
        acme, platform = clients["acme"], clients["platform"]
        acme.enable_key_rotation(key_id=keys["acme"].key_id)
        acme.create_alias(alias_name="alias/orders", target_key_id=keys["acme"].key_id)
        keys["signing"] = acme.create_key(key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY").key_metadata
        keys["imported"] = acme.create_key(origin="EXTERNAL").key_metadata
        keys["hidden"] = acme.create_key(policy=policy(allow("kms:PutKeyPolicy", ids["acme"]))).key_metadata

        for _ in range(3):
            blob = platform.encrypt(key_id=keys["acme"].arn, plaintext=b"x").ciphertext_blob
        platform.re_encrypt(ciphertext_blob=blob, destination_key_id=keys["paused"].arn)
        with pytest.raises(errors.AccessDeniedException):
            platform.get_public_key(key_id=keys["signing"].arn)
        platform.generate_random(number_of_bytes=1)
        delivered(operator, platform, operation="GenerateRandom")
        operator.suspend_account(account=ids["paused"])
        operator.close_account(account=ids["leaving"])
        stolen = made["platform"].access_key_id
        yield SimpleNamespace(region=region, folder=folder, ids=ids, keys=keys, stolen=stolen)


@pytest.fixture
def cli(company, capfd, monkeypatch):
    return CommandLine(company.region, company.folder, capfd, monkeypatch)


def rows_of(text):
    return {row["key_id"]: row for row in csv.DictReader(io.StringIO(text))}


def test_an_auditor_gets_every_key_of_every_account_whatever_the_pages(cli, company, monkeypatch):
    monkeypatch.setattr(key_inventory, "KEYS_PER_PAGE", 1)
    monkeypatch.setattr(key_inventory, "AT_ONCE", 2)
    printed = cli.ok("key list --all-accounts --csv --endpoints audit.json")
    rows = rows_of(printed)
    assert list(rows) == [key.key_id for key in sorted(company.keys.values(), key=lambda key: key.arn)]
    assert len(printed.splitlines()) == 1 + len(rows)
    of = {name: rows[key.key_id] for name, key in company.keys.items()}
    assert [(of[name]["account"], of[name]["account_name"]) for name in NAMES] == [(company.ids[n], n) for n in NAMES]
    shown = ("aliases", "spec", "origin", "state", "age_days", "is_rotating")
    assert [of["acme"][name] for name in shown] == [
        "alias/orders",
        "SYMMETRIC_DEFAULT",
        "AWS_KMS",
        "Enabled",
        "0",
        "True",
    ]
    assert [of["imported"][name] for name in shown] == [
        "",
        "SYMMETRIC_DEFAULT",
        "EXTERNAL",
        "PendingImport",
        "0",
        "False",
    ]
    assert of["acme"]["last_used"] >= of["acme"]["created"] > "2020"
    assert (of["hidden"]["state"], of["hidden"]["last_used"]) == ("Enabled", "")


def test_json_and_the_table_have_the_same_keys_and_filters_apply(cli, company):
    keys = cli.json("key list --all-accounts")["Keys"]
    assert {key["KeyArn"] for key in keys} == {key.arn for key in company.keys.values()}
    assert [line.split()[2] for line in cli.ok("key list --all-accounts").splitlines()[1:]] == [
        k["KeyId"] for k in keys
    ]
    [imported] = cli.json("key list --all-accounts --origin external")["Keys"]
    assert (imported["AccountName"], imported["IsRotating"]) == ("acme", False)
    assert {key["AccountName"] for key in cli.json("key list --all-accounts --used-days 1")["Keys"]} == {
        "acme",
        "paused",
    }
    assert cli.json("key list --all-accounts --search nothing") == {"Keys": []}
    assert cli.ok("key list --all-accounts --search nothing --csv") == ",".join(key_inventory.Row._fields)


def test_only_the_tables_default_limit_makes_a_list_incomplete(cli, monkeypatch):
    monkeypatch.setattr(completeness, "TABLE_ROWS", 2)
    assert "incomplete: there are more than 2 keys" in cli.fails("key list --all-accounts")
    assert len(rows_of(cli.ok("key list --all-accounts --csv"))) == 7
    assert len(cli.json("key list --all-accounts --limit 3")["Keys"]) == 3
    query = "audit query --all-accounts --by-key"
    assert "incomplete: there are more than 2 keys" in cli.fails(query)
    assert len(rows_of(cli.ok(f"{query} --csv"))) == 7


def test_a_tenants_csv_has_its_own_keys_and_says_what_is_hidden(cli, company):
    status, printed, said = cli.run("key list --csv --endpoints acme.json")
    rows = rows_of(printed)
    assert (status, "incomplete: 1 keys lack columns" in said) == (1, True)
    assert [row["account"] for row in rows.values()] == [company.ids["acme"]] * 4
    assert rows[company.keys["hidden"].key_id]["state"] == ""


@pytest.mark.parametrize("caller", ["acme", "daily", "accounts"])
def test_nobody_else_lists_all_accounts(cli, caller):
    status, printed, said = cli.run(f"key list --all-accounts --csv --endpoints {caller}.json")
    assert (status != 0, printed, said.count("scope audit")) == (True, "", 1)


def test_an_unreadable_account_is_named_and_the_others_are_listed(cli, company, monkeypatch):
    search = Operations.search_keys

    async def fails_for_acme(self, **fields):
        page = await search(self, **fields)
        if any(company.ids["acme"] in key.key_arn for key in page.keys):
            raise errors.KMSInternalException("The node is busy")
        return page

    monkeypatch.setattr(Operations, "search_keys", fails_for_acme)
    status, printed, said = cli.run("key list --all-accounts --json")
    assert (status, len(json.loads(printed)["Keys"])) == (1, 3)
    assert "account acme" in json.loads(said)["omissions"][0]


@pytest.mark.parametrize(
    "line",
    [
        "key list --csv --json",
        "key list --csv --sort alias",
        "key list --all-accounts --key-store any",
        "audit query --csv",
        "audit query --by-key --csv --json",
        "audit query --by-key --by-role",
    ],
)
def test_options_that_exclude_each_other_are_a_usage_error(cli, line):
    assert cli.run(line)[:2] == (2, "")


@pytest.mark.parametrize("source", ["--endpoints audit.json", "region/objects"])
def test_a_stolen_access_keys_calls_are_totalled_by_key_and_owner(cli, company, source):
    line = f"audit query {source} --all-accounts --caller {company.stolen} --by-key"
    status, printed, said = cli.run(f"{line} --operation 'kms:*' --json")
    assert (status, "further calls match, whose records name no key" in said) == (0, True)
    rows = {row["key_id"]: row for row in json.loads(printed)}
    found = {
        name: (row["account"], row["account_name"], row["calls"], row["errors"])
        for name, key in company.keys.items()
        if name != "platform" and (row := rows.get(key.key_id))
    }
    acme, paused = company.ids["acme"], company.ids["paused"]
    assert found == {"acme": (acme, "acme", 4, 0), "paused": (paused, "paused", 1, 0), "signing": (acme, "acme", 1, 1)}
    used = rows[company.keys["acme"].key_id]
    assert (used["operations"], used["first"] <= used["last"]) == ({"Encrypt": 3, "ReEncrypt": 1}, True)
    assert rows[company.keys["platform"].key_id]["operations"]["CreateKey"] == 1
    assert rows_of(cli.ok(f"{line} --csv"))[used["key_id"]]["operations"] == "Encrypt 3, ReEncrypt 1"
    assert [text.split()[2] for text in cli.ok(line).splitlines()[1:]] == list(rows)


def test_a_tenant_gets_totals_without_names(cli, company):
    rows = cli.json("audit query --by-key --operation Encrypt --endpoints platform.json")
    assert [(row["account"], row["account_name"], row["calls"]) for row in rows] == [(company.ids["acme"], None, 3)]
    assert "no record matches" in cli.run("audit query --by-key --operation Sign --endpoints platform.json")[2]
