"""Every command accepts a key's alias. Also covers `key list`, `key describe`, key stores and accounts."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from keycluster.cli.tree import build_parser
from tests.support.cli.arguments import arguments
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import DevRegion, dev_region

WITH_ALIAS = {
    "key describe KEY": "key describe {aes}",
    "key policy KEY": "key policy {aes} > policy.json",
    "key put-policy KEY": "key put-policy {aes} policy.json",
    "key access KEY": "key access {aes}",
    "key disable KEY": "key disable {aes}",
    "key schedule-deletion KEY": "key schedule-deletion {aes}",
    "key cancel-deletion KEY": "key cancel-deletion {aes}",
    "key enable KEY": "key enable {aes}",
    "key update-description KEY": "key update-description {aes} text",
    "key import KEY": "key import {external} plain --encoding raw --wrapping-key-spec RSA_2048 --expires never",
    "key delete-material KEY": "key delete-material {external}",
    "key rotate KEY": "key rotate {aes}",
    "key enable-rotation KEY": "key enable-rotation {aes}",
    "key disable-rotation KEY": "key disable-rotation {aes}",
    "key rotations KEY": "key rotations {aes}",
    "key disable-material KEY": "key disable-material {aes} {material}",
    "key enable-material KEY": "key enable-material {aes} {material}",
    "key tag KEY": "key tag {aes} a=b",
    "key list-tags KEY": "key list-tags {aes}",
    "key untag KEY": "key untag {aes} a",
    "alias create KEY": "alias create alias/{user} {aes}",
    "alias update KEY": "alias update alias/{user} {aes}",
    "data encrypt --key": "data encrypt --key {aes} --in plain > sealed",
    "data decrypt --key": "data decrypt --key {aes} --in sealed",
    "data re-encrypt --key": "data re-encrypt --key {aes} --in sealed",
    "data re-encrypt --source-key": "data re-encrypt --key {aes} --source-key {aes} --in sealed",
    "data generate-data-key --key": "data generate-data-key --key {aes}",
    "data encrypt-file --key": "data encrypt-file --key {aes} plain plain.enc",
    "data decrypt-file --key": "data decrypt-file --key {aes} plain.enc back",
    "data sign --key": "data sign --key {p256} --in plain --out signature",
    "data verify --key": "data verify --key {p256} --in plain --signature signature",
    "key public-key --key": "key public-key --key {p256}",
    "key public-key KEY": "key public-key {p256}",
    "data mac --key": "data mac --key {hmac} --in plain",
    "iam policy put --on": "iam policy put p --user {user} --allow kms:Encrypt --on {aes}",
    "iam managed-policy create --on": "iam managed-policy create {user} --allow kms:Encrypt --on {aes}",
    "iam managed-policy update --on": "iam managed-policy update {user} --allow kms:Decrypt --on {aes}",
    "iam simulate KEY": "iam simulate user/{user} kms:Encrypt {aes}",
    "grant create KEY": "grant create {aes} user/{user} --allow Encrypt > first",
    "grant revoke KEY": "grant revoke {aes} {first}",
    "grant list KEY": "grant list {aes}",
    "grant retire KEY": "grant retire {aes} {second}",
    "test bench --key": "test bench --key {aes} --rate 10 --seconds 0.2",
}
"""A command that succeeds for each argument that names a key, in an order that works."""
NOT_LOOKED_UP = {
    "key check-failover KEY": "it passes the alias to each region; tests/region/multi_region/test_failover.py has two",
    "kubernetes run-plugin --key": "Encrypt gets the alias; tests/region/clients/test_kubernetes_kms.py moves one",
    "hsm quorum approve --key-file": "it names the file of an officer's key",
    "region quorum approve --key-file": "it names the file of an officer's key",
    "hsm cluster-key delete KEY": "a key in an HSM has no alias",
    **{
        f"hsm key {command} KEY": "an application key has a label, not an alias"
        for command in ("share", "unshare", "delete", "public-key", "sign", "csr", "certificate")
    },
    **dict.fromkeys(("key replicate KEY", "key set-primary KEY"), "tests/runbook/test_lost_region.py has a link"),
    **dict.fromkeys(
        ("key promote KEY", "key drop-replica --key", "key readmit-replica --key", "key accept-single-copy --key"),
        "an operator names any account's key, by its id",
    ),
    "key reset-policy KEY": "an operator names any account's key, by its id",
    "key take-back KEY": "a lost key has no alias in the region",
    "region confirm-restore --root-manages": "an operator names any account's key, by its id",
    "audit query --key": "an alias stands for all its keys: tests/console/test_searches_agree.py",
}
KINDS = {"aes": "", "external": "--origin external", "p256": "--spec p256", "hmac": "--spec HMAC_256"}


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1", "--hsm", "2") as running:
        yield running


@pytest.fixture
def cli(
    region: DevRegion, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> CommandLine:
    (tmp_path / "plain").write_text("32 characters of key material...")
    return CommandLine(region, tmp_path, capfd, monkeypatch)


def test_every_argument_that_names_a_key_is_listed() -> None:
    """A new one has to be added to `WITH_ALIAS`, which tries it."""
    found = {
        name
        for name, action in arguments(build_parser())
        if action.metavar == "KEY" or action.dest in ("key", "key_id", "source_key")
    }
    assert found == {*WITH_ALIAS, *NOT_LOOKED_UP}


@pytest.mark.parametrize("prefix", ["", "arn:aws:kms:us-east-1:123456789012:"], ids=["alias", "alias ARN"])
def test_every_command_takes_an_alias(cli: CommandLine, prefix: str) -> None:
    user = f"user{len(prefix)}"
    names = {"user": user}
    for kind, options in KINDS.items():
        cli.ok(f"key create {options} --alias alias/{user}-{kind}")
        names[kind] = f"{prefix}alias/{user}-{kind}"
    cli.ok(f"iam user create {user}")
    names["second"] = cli.ok(f"grant create {names['aes']} user/{user} --allow Decrypt")
    described = json.loads(cli.ok(f"key describe {names['aes']} --json"))
    names["material"] = described["KeyMetadata"]["CurrentKeyMaterialId"]
    for line in WITH_ALIAS.values():
        command, _, file = line.format(**names).partition(" > ")
        printed = cli.ok(command)
        if file:
            names[file] = printed
            Path(file).write_text(printed)


def test_decrypt_file_refuses_the_alias_of_another_key(cli: CommandLine) -> None:
    cli.ok(f"data encrypt-file --key {cli.ok('key create')} plain plain.enc")
    cli.ok("key create --alias alias/another")
    assert "no data key" in cli.fails("data decrypt-file --key alias/another plain.enc back")


def user_who_may(cli: CommandLine, name: str, actions: str) -> str:
    """Creates a user with these permissions. Returns the option that runs a command as that user."""
    cli.ok(f"iam user create {name}")
    cli.ok(f"iam policy put p --user {name} --allow {actions} --on '*'")
    cli.ok(f"iam access-key create --user {name} --save {name}.json")
    return f"--endpoints {name}.json"


def test_an_alias_is_looked_up_with_either_permission(cli: CommandLine) -> None:
    """The message names the key that the alias stood for. An id needs no lookup."""
    key = cli.ok("key create --alias alias/lookup")
    for name, action in (("describer", "kms:DescribeKey"), ("lister", "kms:ListAliases")):
        user = user_who_may(cli, name, f"kms:DisableKey,{action}")
        assert cli.ok(f"key disable alias/lookup {user}") == f"alias/lookup ({key}) is disabled"
    user = user_who_may(cli, "neither", "kms:DisableKey")
    assert "needs kms:DescribeKey or kms:ListAliases" in cli.fails(f"key disable alias/lookup {user}")
    assert cli.ok(f"key disable {key} {user}") == f"{key} is disabled"


def test_list_and_describe_show_what_the_caller_may_see(cli: CommandLine) -> None:
    key = cli.ok("key create --alias alias/shown --tag team=shop")
    cli.ok(f"alias create alias/shown-too {key}")
    cli.ok(f"key enable-rotation {key} --days 90")
    user = user_who_may(cli, "reader", "kms:DescribeKey,kms:ListKeys")
    grant = cli.ok(f"grant create {key} user/reader --allow Encrypt,Decrypt")

    for options in ("", "--long"):
        [row] = [row for row in cli.ok(f"key list {options}").splitlines() if row.startswith(key)]
        assert "alias/shown,alias/shown-too" in row
        [entry] = [entry for entry in cli.json(f"key list {options}")["Keys"] if entry["KeyId"] == key]
        assert entry["Aliases"] == ["alias/shown", "alias/shown-too"]
    shown = cli.ok(f"key describe {key}")
    for part in ("alias/shown-too", "team=shop", "every 90 days", "user/reader: ", "last use     none since"):
        assert part in shown
    whole = cli.json(f"key describe {key}")
    assert cli.json(f"key describe {key} --brief") == {"KeyMetadata": whole["KeyMetadata"]}
    assert whole["Tags"] == [{"TagKey": "team", "TagValue": "shop"}]
    assert [one["GrantId"] for one in whole["Grants"]] == [grant]
    assert "Errors" not in whole

    def incomplete(line: str) -> str:
        status, printed, _ = cli.run(f"{line} {user}")
        assert status == 1
        return printed

    assert "? (needs kms:ListGrants)" in incomplete(f"key describe {key}")
    assert json.loads(incomplete(f"key describe {key} --json")) == {
        "KeyMetadata": whole["KeyMetadata"],
        "Errors": dict.fromkeys(
            ["Aliases", "Tags", "Rotation", "Materials", "Grants", "LastUsage"], "AccessDeniedException"
        ),
    }
    assert all(entry.keys() == {"KeyId", "KeyArn"} for entry in json.loads(incomplete("key list --json"))["Keys"])


def test_list_filters_keys(cli: CommandLine) -> None:
    wanted = cli.ok("key create --alias alias/Filtered-1 --tag filter=a")
    other = cli.ok("key create --alias alias/filtered-2 --tag filter=b --origin external")
    for filters, expected in {
        "--search filtered": {wanted, other},
        f"--search {wanted[:8]}": {wanted},
        "--tag filter --manager customer": {wanted, other},
        "--tag filter=a": {wanted},
        "--tag filter=": set(),
        "--search filtered --state pending-import": {other},
        "--search filtered --origin aws_kms": {wanted},
    }.items():
        assert {key["KeyId"] for key in cli.json(f"key list {filters}")["Keys"]} == expected, filters
    assert "is not KEY or KEY=VALUE" in cli.fails("key list --tag =a")


def test_a_key_stores_life(cli: CommandLine, region: DevRegion) -> None:
    """Includes a password that the HSMs have changed in between."""
    hsm = region.read()["hsm"]
    anchor, cluster = Path(hsm["trust_anchor_file"]), hsm["cluster_id"]
    set_password = (
        f"hsm service-user set kmsuser --tenant {anchor.parent} --passphrase-file {hsm['officer_password_file']}"
    )
    cli.ok(f"key-store disconnect {hsm['custom_key_store_id']}")
    cli.ok(f"key-store delete {hsm['custom_key_store_id']}")
    assert cli.json("key-store list") == {"CustomKeyStores": []}

    Path("wrong").write_text("not-the-password\r\n")
    Path("right").write_text(cli.json(set_password)["Password"], encoding="utf-8-sig")
    Path("anchor.pem").write_text(anchor.read_text(), encoding="utf-16", newline="\r\n")
    store = cli.ok(f"key-store create vault --cluster {cluster} --trust-anchor anchor.pem --password-file wrong")
    assert "the password is not kmsuser's" in cli.fails("key-store connect vault")
    assert "FAILED (INVALID_CREDENTIALS)" in cli.ok("key-store describe vault")
    cli.ok("key-store disconnect vault")
    cli.ok("key-store update vault --name safe --password-file right")
    assert cli.ok("key-store connect safe") == "safe is connected"
    assert cli.ok("key-store list").splitlines()[1].split() == [store, "safe", cluster, "CONNECTED"]

    key = cli.ok("key create --key-store safe")
    assert store in cli.ok(f"key describe {key}")
    cli.ok(f"data encrypt --key {key} --in plain")
    cli.ok("key-store disconnect safe")
    assert "CustomKeyStoreHasCMKsException" in cli.fails("key-store delete safe")


def test_account_list_has_every_account(cli: CommandLine) -> None:
    """That includes an account whose only access key is deactivated, and which still owns a key."""
    created = cli.json("access-key create --account 111122223333 --save other.json")
    cli.ok("key create --endpoints other.json")
    assert "AccessDenied" in cli.fails("account list --endpoints other.json")
    cli.ok(f"access-key deactivate {created['AccessKeyId']}")
    cli.ok("service create objects --account 444455556666")
    accounts = {account["Account"]: account for account in json.loads(cli.ok("account list --json"))["Accounts"]}
    assert list(accounts) == ["111122223333", "123456789012", "444455556666"]
    assert (accounts["111122223333"]["Keys"], accounts["111122223333"]["ActiveAccessKeys"]) == (1, 0)
    assert accounts["444455556666"]["Service"] == "objects"
    assert len(cli.ok("account list").splitlines()) == 4
