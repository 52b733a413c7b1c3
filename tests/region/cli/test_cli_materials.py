"""`key disable-material` with its dry run, and the materials in `key rotations` and `key describe`."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from keycluster import KeyClient
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import REGION, dev_region
from tests.support.trail.barrier import wait_for_trail

AWAY = "eu-west-1"


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    options = "--nodes", "1", "--hsm", "2", "--regions", f"us-east-1,{AWAY}"
    with dev_region(tmp_path_factory.mktemp("region") / "region", *options) as running:
        yield running


@pytest.fixture
def cli(region, tmp_path, capfd, monkeypatch):
    (tmp_path / "plain").write_text("32 characters of key material...")
    return CommandLine(region, tmp_path, capfd, monkeypatch)


def materials(cli, key):
    return json.loads(cli.ok(f"key rotations {key} --json"))["Materials"]


def rotated(cli, key):
    """Returns the id of the material that was current."""
    [old] = materials(cli, key)
    cli.ok(f"key rotate {key}")
    return old["KeyMaterialId"]


def test_the_dry_run_names_callers_and_regions_and_only_the_option_accepts_a_recent_use(cli, region, monkeypatch):
    key = cli.ok("key create --multi-region")
    cli.ok(f"key replicate {key} {AWAY}")
    for name in ("early", "late"):
        cli.ok(f"iam user create {name}")
        cli.ok(f"iam policy put p --user {name} --allow kms:Encrypt --on '*'")
        cli.ok(f"iam access-key create --user {name} --save {name}.json")
    Path("sealed").write_text(cli.ok(f"data encrypt --key {key} --in plain --endpoints early.json"))
    old = rotated(cli, key)
    cli.ok(f"data encrypt --key {key} --in plain --endpoints late.json")
    wait_for_trail(region.endpoints_file, region=REGION)
    assert "user/late" in cli.ok(f"audit query --key {key} --operation Encrypt")

    found = json.loads(cli.ok(f"key disable-material {key} {old} --dry-run --json"))
    assert [(one["Caller"].rpartition("/")[2], one["Calls"]) for one in found["Callers"]] == [("early", 1)]
    assert (found["LastUse"]["Text"], found["NeedsAcceptance"], found["OtherRegions"]) == ("Encrypt", True, [AWAY])
    assert all(text in " ".join(found["Warnings"]) for text in ("user/early", f"stays enabled in {AWAY}"))
    assert "user/early" in cli.ok(f"audit query --material {old} --by-caller")

    monkeypatch.setenv("KEYCLUSTER_ACCEPT_RISKS", "recent-use")
    assert "--accept-risk recent-use" in cli.fails(f"key disable-material {key} {old}")
    cli.ok(f"key disable-material {key} {old} --accept-risk recent-use")
    assert ["DisabledDate" in one for one in materials(cli, key)] == [True, False]
    assert ["DisabledDate" in one for one in materials(cli, f"{key} --region {AWAY}")] == [False, False]
    for step in ("decrypt", f"re-encrypt --key {key}"):
        assert old in cli.fails(f"data {step} --in sealed")
    wait_for_trail(region.endpoints_file, region=REGION)
    assert cli.ok(f"audit query --key {key} --material {old}").count("KMSInvalidStateException") == 2
    assert "2, 1 disabled" in cli.ok(f"key describe {key}")
    assert json.loads(cli.ok(f"key disable-material {key} {old} --dry-run --json"))["UndoCommand"] is None


@pytest.mark.parametrize("option", ["", "--dry-run"])
def test_current_and_unknown_material_is_refused(cli, option):
    key = cli.ok("key create")
    assert "is current" in cli.fails(f"key disable-material {key} {materials(cli, key)[0]['KeyMaterialId']} {option}")
    assert "NotFoundException" in cli.fails(f"key disable-material {key} {'0' * 64} {option}")
    assert "not valid" in cli.fails(f"key disable-material {cli.ok('key create --spec p256')} {'0' * 64} {option}")


def test_imported_material_keeps_its_columns(cli):
    key = cli.ok("key create --origin external")
    Path("second").write_text("32 more characters of material..")
    for file in ("plain", "second --new"):
        cli.ok(f"key import {key} {file} --encoding raw --wrapping-key-spec RSA_2048 --expires never")
    cli.ok(f"key rotate {key}")
    cli.ok(f"key disable-material {key} {materials(cli, key)[0]['KeyMaterialId']}")
    _, header, old, new = cli.ok(f"key rotations {key}").splitlines()
    assert header.split()[2:] == ["MATERIAL", "STATE", "IMPORT", "EXPIRES", "DESCRIPTION", "DISABLED", "LAST", "USE"]
    column = header.index("DISABLED")
    assert (old[column:].startswith("20"), new[column:].split()) == (True, ["-", "-"])


def test_an_hsm_key_lists_its_material(cli, region):
    key = cli.ok(f"key create --key-store {region.read()['hsm']['custom_key_store_id']}")
    cli.ok(f"data encrypt --key {key} --in plain")
    [material] = materials(cli, key)
    assert (material["KeyMaterialState"], material["LastUse"]["Operation"]) == ("CURRENT", "Encrypt")
    assert material["KeyMaterialId"] in cli.ok(f"key rotations {key}")
    wait_for_trail(region.endpoints_file, region=REGION)
    assert "Encrypt" in cli.ok(f"audit query --key {key} --material {material['KeyMaterialId']}")


def test_disabled_current_material_is_pointed_out(cli, monkeypatch):
    """Only a restore leads there."""
    key, real = cli.ok("key create"), KeyClient.list_key_materials

    async def restored(client, **fields):
        listed = await real(client, **fields)
        return replace(listed, materials=(replace(listed.materials[0], disabled_date=1.0),), untracked_until=2.0)

    monkeypatch.setattr(KeyClient, "list_key_materials", restored)
    for verb in ("describe", "rotations"):
        assert "the current material is disabled" in cli.ok(f"key {verb} {key}")
    assert "uses before 1970" in cli.ok(f"key rotations {key}")
