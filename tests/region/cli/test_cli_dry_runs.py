"""Destructive commands: a dry run changes nothing, and the printed command undoes the real run."""

import json
import os
import re
import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest

from keycluster import KeyClient, SyncKeyClient, errors, read_endpoints
from keycluster.cli.destructive import in_hsms, in_region
from keycluster.cli.main import main
from keycluster.cli.parser import all_commands, commands_with
from keycluster.cli.tree import build_parser
from keycluster.client.region import Region
from keycluster.reports.impacts import NO_CHANGE, PERMANENT
from tests.support.certificate_authority import new_ca
from tests.support.policy_region import allow, policy
from tests.support.region.dev_region import dev_region
from tests.support.region.people import sign_on
from tests.support.region.shell import Shell
from tests.support.token_issuer import URL, TokenIssuer, key_set
from tests.support.waiting import wait_for

VERBS = (
    "delet",
    "disable",
    "revoke",
    "retire",
    "remove",
    "deactivate",
    "detach",
    "unbind",
    "deregister",
    "disconnect",
    "zeroise",
)

MATERIAL = bytes(range(32))
UNDOABLE = [
    ("key disable alias/app", "key describe alias/app --brief"),
    ("key disable-rotation alias/app", "key describe alias/app"),
    ("key disable-material alias/rotated {material}", "key rotations alias/rotated"),
    ("key untag alias/app team", "key list-tags alias/app"),
    ("key put-policy alias/app new.json", "key policy alias/app"),
    ("alias update alias/app alias/other", "alias list"),
    ("alias delete alias/app", "alias list"),
    ("grant revoke alias/app {grant}", "grant list alias/app"),
    ("iam group remove team --user alice", "iam group describe team"),
    ("iam policy delete own --user alice", "iam policy list --user alice"),
    ("iam policy put own --user alice --allow kms:Sign --on *", "iam policy show own --user alice"),
    ("iam policy put fresh --role app --allow kms:Sign --on *", "iam policy list --role app"),
    ("iam role trust app --trusts root", "iam role describe app"),
    ("iam managed-policy detach shared --user alice", "iam user describe alice"),
    ("iam managed-policy update shared --allow kms:Sign --on *", "iam managed-policy show shared"),
    ("iam access-key deactivate {access_key} --user alice", "iam access-key list --user alice"),
    ("iam oidc-provider remove-audience {issuer} second", "iam oidc-provider describe {issuer}"),
    ("iam oidc-provider delete {issuer}", "iam oidc-provider list"),
    ("iam trust-anchor disable Example-Root", "iam trust-anchor list"),
    ("iam certificate-profile disable db", "iam certificate-profile list"),
    ("iam crl disable Example-Root", "iam crl list"),
    ("account organisation remove 123456789012", "account organisation list"),
    ("account suspend tenant", "account describe tenant"),
    ("account close tenant", "account describe tenant"),
    ("account guardrail set other-guardrail.json", "account guardrail show"),
    ("account guardrail remove", "account guardrail show"),
    ("operator unbind on-call", "operator list"),
    ("operator revoke leaver", "operator list"),
    ("service remove objects", "iam role list"),
    ("key schedule-deletion alias/disabled", "key describe alias/disabled --brief"),
    ("key schedule-deletion alias/other", "key describe alias/other --brief"),
    ("key delete-material alias/imported", "key describe alias/imported --brief"),
    ("grant retire alias/other {other_grant}", "grant list alias/other"),
    ("key-store disconnect {store}", "key-store list"),
    ("iam managed-policy set-default versioned v1", "iam managed-policy show versioned"),
]
OTHERS = [
    "iam user delete alice --all",
    "iam role delete app",
    "iam group delete team --all",
    "iam managed-policy delete shared --all",
    "iam access-key delete {access_key} --user alice",
    "iam session revoke --role app",
    "iam issuer deregister {issuer}",
    "iam trust-anchor update Example-Root --ca other-ca.pem",
    "iam trust-anchor delete Example-Root",
    "iam certificate-profile delete db",
    "iam crl delete Example-Root",
    "node remove n1",
    "key reset-policy {key}",
    "access-key deactivate {access_key}",
]
REFUSED = [
    "key-store delete {store}",
    "iam group delete team",
    "key disable alias/imported-later",
    "key schedule-deletion alias/app --days 3",
    "alias update alias/app alias/signing",
]
AFTER_AN_ERASURE = {
    "region confirm-wipe": "tests/cli/test_erasure_evidence.py",
    "account abandon-key-store": "tests/node/kms/test_account_erasure.py",
}
AFTER_A_THEFT = dict.fromkeys(("theft lock-out", "theft disable-material"), "tests/region/cli/test_cli_thefts.py")


def denying(action):
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Deny", "Action": action, "Resource": "*"}]})


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    """The region's directory, and the values for the commands' placeholders."""
    directory = tmp_path_factory.mktemp("region") / "region"
    with dev_region(directory, "--nodes", "1", "--hsm", "2") as region, ExitStack() as stack:
        client = stack.enter_context(SyncKeyClient(read_endpoints(region.endpoints_file), timeout=60))
        (directory / "keys.json").write_bytes(key_set(TokenIssuer()))
        (directory / "machines.pem").write_text((authority := new_ca()).pem)
        (directory / "machines.crl").write_bytes(authority.crl())
        (directory / "material.bin").write_bytes(MATERIAL)
        (directory / "guardrail.json").write_text(denying("kms:DeriveSharedSecret"))
        for line in (
            f"account create tenant --save {directory / 'tenant.json'}",
            f"account guardrail set {directory / 'guardrail.json'}",
            "key create --alias alias/app --tag team=shop",
            "key create --alias alias/other",
            "key create --alias alias/signing --spec ECC_NIST_P256",
            "key create --alias alias/imported-later --origin external",
            "key create --alias alias/rotated",
            "key rotate alias/rotated",
            "key create --alias alias/disabled",
            "key disable alias/disabled",
            "key create --alias alias/imported --origin external",
            f"key import alias/imported {directory / 'material.bin'} --expires never",
            "iam managed-policy create versioned --allow kms:Encrypt --on *",
            "iam managed-policy update versioned --allow kms:Sign --on *",
            "key enable-rotation alias/app --days 100",
            "iam user create alice",
            "iam user create idle",
            "iam policy put own --user alice --allow kms:Encrypt --on *",
            "iam group create team",
            "iam group add team --user alice",
            "iam role create app --trusts user/alice",
            "iam managed-policy create shared --allow kms:Encrypt --on *",
            "iam managed-policy attach shared --user alice",
            "grant create alias/app user/alice --allow Encrypt,Decrypt --context a=b --exact-context --name n",
            "grant create alias/other user/alice --allow Encrypt",
            f"iam issuer register {URL} --audience first --jwks {directory / 'keys.json'}",
            f"iam oidc-provider create {URL} --audience first --audience second",
            f"iam role allow-certificates db --ca {directory / 'machines.pem'} --subject CN=db1",
            f"iam crl import {directory / 'machines.crl'} --trust-anchor Example-Root",
            "account organisation add o-a1b2c3d4e5 123456789012 --path r-ab12",
            f"operator bind on-call --issuer {URL} --group=-on-call --scope accounts --accounts-max 3",
            f"operator bind others --issuer {URL} --group others --scope read",
            "service create objects",
            "service allow objects",
        ):
            assert main([*line.split(), "--dir", str(directory), "--json"]) == 0, line
        client.encrypt(key_id="alias/app", plaintext=b"x")
        sign_on(region.endpoints_file, "leaver", "others", iss=URL, aud="first")
        grants = [
            client.list_grants(key_id=client.describe_key(key_id=alias).key_metadata.arn).grants[0].grant_id
            for alias in ("alias/app", "alias/other")
        ]
        rotated = client.describe_key(key_id="alias/rotated").key_metadata.arn
        inactive_key = client.iam.create_access_key(user_name="idle").access_key.access_key_id
        client.iam.update_access_key(user_name="idle", access_key_id=inactive_key, status="Inactive")
        yield (
            directory,
            {
                "grant": grants[0],
                "other_grant": grants[1],
                "access_key": client.iam.create_access_key(user_name="alice").access_key.access_key_id,
                "inactive_key": inactive_key,
                "key": client.describe_key(key_id="alias/app").key_metadata.key_id,
                "material": client.list_key_materials(key_id=rotated).materials[0].key_material_id,
                "store": region.read()["hsm"]["custom_key_store_id"],
                "issuer": URL,
            },
        )


@pytest.fixture
def words(scene, tmp_path, monkeypatch):
    """Turns a line into arguments, in a directory with the key policy new.json, which makes a key public."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "material.bin").write_bytes(MATERIAL)
    (tmp_path / "other-ca.pem").write_text(new_ca().pem)
    (tmp_path / "other-guardrail.json").write_text(denying("kms:VerifyMac"))
    (tmp_path / "new.json").write_text(policy(allow("kms:*", "123456789012"), allow("kms:Decrypt", "*")))
    return lambda line: [*line.format(**scene[1]).split(), "--dir", str(scene[0])]


@pytest.mark.smoke
def test_every_destructive_command_has_a_dry_run():
    for name, parser in all_commands(build_parser()):
        if any(verb in name.split()[-1] for verb in VERBS) and name != "key cancel-deletion":
            assert "--dry-run" in parser._option_string_actions, name
    destructive = set(commands_with(build_parser(), "destructive"))
    of_hsms = {name for name in destructive if name.startswith("hsm ")}
    assert (set(in_region.LOOKUPS), set(in_hsms.COMMANDS)) == (destructive - of_hsms, of_hsms)
    lines = [*OTHERS, *REFUSED, *AFTER_AN_ERASURE, *AFTER_A_THEFT, *(line for line, _ in UNDOABLE)]
    assert [name for name in in_region.LOOKUPS if not any(f"{line} ".startswith(f"{name} ") for line in lines)] == []


@pytest.mark.parametrize("line", [*OTHERS, *(line for line, _ in UNDOABLE)])
def test_a_dry_run_only_reads(line, words, capfd, monkeypatch):
    real, sent = Region._send, []

    def recording(region, operation, *arguments):
        sent.append(operation)
        return real(region, operation, *arguments)

    monkeypatch.setattr(Region, "_send", recording)
    shell, before = Shell(capfd), sorted(Path().iterdir())
    assert shell.says(*words(line), "--dry-run").endswith("dry run: nothing was changed")
    found = json.loads(shell.says(*words(line), "--dry-run", "--json"))
    assert (found["DryRun"], bool(found["Effect"] and found["Undo"])) == (True, True)
    assert ([one.name for one in sent if one.is_change], sorted(Path().iterdir())) == ([], before)
    is_tried = any(one.name == "SimulateRequests" for one in sent)
    assert is_tried != line.startswith(tuple(in_region.WITH_LOCAL_EFFECTS))


@pytest.mark.parametrize("line", REFUSED)
def test_a_dry_run_fails_as_the_command_does(line, words, capfd):
    assert Shell(capfd).fails(*words(line), "--dry-run") == Shell(capfd).fails(*words(line))


def test_a_dry_run_shows_what_would_change_also_from_pipes(words, scene, capfd):
    assert "State: Enabled -> Disabled" in Shell(capfd).says(*words("key disable alias/app --dry-run"))
    pipes = []
    for content in ((scene[0] / "endpoints.json").read_bytes(), Path("new.json").read_bytes()):
        read, write = os.pipe()
        os.write(write, content)
        os.close(write)
        pipes.append(read)
    line = f"key put-policy alias/app /dev/fd/{pipes[1]} --dry-run --endpoints /dev/fd/{pipes[0]}"
    assert "warning: Public access" in Shell(capfd).says(*line.split())
    for pipe in pipes:
        os.close(pipe)


def test_a_dry_run_shows_the_last_use_and_risks_and_fails_without_its_target(words, capfd):
    shell = Shell(capfd)
    shown = shell.says(*words("key disable alias/app --dry-run"))
    assert all(part in shown for part in ("last use of the key: Encrypt, 20", "warning: This key is in use"))
    assert "warning: Public access" in shell.says(*words("key put-policy alias/app new.json --dry-run"))
    for line in ("key disable alias/none", "iam user delete nobody", f"grant revoke alias/app {'0' * 64}"):
        shell.fails(*words(line), "--dry-run")


@pytest.mark.parametrize(("line", "listing"), UNDOABLE)
def test_the_printed_command_undoes_the_step(line, listing, words, capfd, tmp_path):
    def state():
        """Leaves out times, grant ids and the layout of policies."""
        return re.sub(r"\d\d:\d\d:\d\d|[0-9a-f]{64}|\s", "", Shell(capfd).says(*words(listing)))

    before = state()
    assert main(words(line)) == 0
    printed, notes = capfd.readouterr()
    assert "undo" not in printed
    assert state() != before
    if previous := notes.partition("previous policy: ")[2]:
        (tmp_path / re.search(r"Save the previous policy as (\S+),", notes)[1]).write_text(previous)
    [undo] = (shlex.split(each) for each in notes.splitlines() if each.startswith("  keycluster "))
    Shell(capfd).says(*undo[1:])
    assert state() == before


@pytest.mark.parametrize("line", [line for line in OTHERS if "issuer deregister" not in line])
def test_no_other_step_promises_an_undo(line, words, capfd):
    found = json.loads(Shell(capfd).says(*words(f"{line} --dry-run --json")))
    assert (found["Undo"].startswith((PERMANENT, NO_CHANGE)), found["UndoCommand"]) == (True, None)


def test_a_deregistered_issuer_can_be_registered_again(words, scene, capfd):
    shell = Shell(capfd)
    before = shell.says(*words("iam oidc-provider list"))
    assert main(words("iam issuer deregister {issuer}")) == 0
    assert "`keycluster iam issuer register`" in capfd.readouterr().err
    shell.says(*words(f"iam issuer register {URL} --audience first --jwks {scene[0] / 'keys.json'}"))
    assert URL in shell.says(*words("iam issuer list"))
    assert shell.says(*words("iam oidc-provider list")) == before


def test_an_undo_never_names_the_file_of_the_new_policy(words, capfd, tmp_path):
    shell, name = Shell(capfd), "policy.json"
    for action in ("kms:Sign", "kms:Verify"):  # The second step uses the file that the first one's undo has named.
        (tmp_path / name).write_text(policy(allow("kms:*", "123456789012"), allow(action, "123456789012")))
        assert main(words(f"key put-policy alias/other {name}")) == 0
        [undo] = (shlex.split(each) for each in capfd.readouterr().err.splitlines() if each.startswith("  keycluster "))
        shell.fails(*undo[1:])
        name = undo[-1]


@pytest.mark.parametrize(
    "line",
    [
        "iam group remove team --user idle",
        "key disable-rotation alias/other",
        "iam access-key deactivate {inactive_key} --user idle",
        "iam oidc-provider remove-audience {issuer} third",
    ],
)
def test_a_step_that_changes_nothing_has_no_undo_command(line, words, capfd):
    assert json.loads(Shell(capfd).says(*words(f"{line} --dry-run --json")))["UndoCommand"] is None


@pytest.mark.parametrize(
    "line",
    [
        "iam group remove team --user alice",
        "iam managed-policy detach shared --user alice",
        "iam access-key deactivate {access_key} --user alice",
        "iam policy delete own --user alice",
        "key disable {key}",
        "key disable-rotation {key}",
    ],
)
def test_there_is_no_undo_command_if_the_state_cant_be_read(line, words, capfd, monkeypatch):
    real = KeyClient._call

    async def denying(client, operation, request, timeout):
        if operation.name.endswith("GetCallerIdentity"):
            return await real(client, operation, request, timeout)
        raise errors.AccessDeniedException("denied")

    monkeypatch.setattr(KeyClient, "_call", denying)
    assert main(words(f"{line} --dry-run --json")) == 1
    assert json.loads(capfd.readouterr().out)["UndoCommand"] is None


@pytest.mark.parametrize(
    "line",
    [
        "iam session revoke ASIAAAAAAAAAAAAAAAAA",
        "iam managed-policy detach shared --user idle",
        "iam managed-policy detach shared --user nobody",
        "iam access-key delete {access_key} --user idle",
        "iam role trust app --trust-policy none.json",
        "iam policy put own --user alice --document none.json",
        "iam managed-policy update shared --document none.json",
    ],
)
def test_a_dry_run_fails_if_something_that_it_names_is_missing(line, words, capfd):
    Shell(capfd).fails(*words(line), "--dry-run")


def test_a_dry_run_shows_the_risks_of_a_new_iam_policy(words, capfd):
    for line in (
        "iam policy put own --user alice",
        "iam policy put x --user alice",
        "iam managed-policy update shared",
    ):
        assert "any other permission" in Shell(capfd).says(*words(f"{line} --allow iam:* --on * --dry-run"))
    line = "iam role trust app --dry-run --trusts"
    assert "outside this account" in Shell(capfd).says(*words(f"{line} arn:aws:iam::999999999999:root"))
    assert "warning" not in Shell(capfd).says(*words(f"{line} user/alice"))


def test_scripts_see_no_difference(words, scene, capfd):
    """--json prints no notes, and an endpoints file that is a pipe is read only once."""
    assert main(words("key untag alias/other none --json")) == 0
    assert capfd.readouterr().err == ""
    read, write = os.pipe()
    os.write(write, (scene[0] / "endpoints.json").read_bytes())
    os.close(write)
    assert main(["key", "untag", "alias/other", "none", "--endpoints", f"/dev/fd/{read}"]) == 0
    os.close(read)


def test_keys_are_listed_by_last_use(words, capfd):
    def aliases(options):
        return [key["Aliases"] for key in json.loads(Shell(capfd).says(*words(f"key list --json {options}")))["Keys"]]

    assert aliases("--used-days 1") == aliases("--sort newest-use --limit 1") == [["alias/app"]]
    assert aliases("--sort oldest-use")[-1] == ["alias/app"]
    assert aliases("--unused-days 1") == []
    assert "none since" in Shell(capfd).says(*words("key list --sort oldest-use --long"))


def test_moving_an_alias_names_the_callers_that_it_cuts_off(words, capfd, tmp_path):
    shell, blobs = Shell(capfd), {}
    by_alias = {"ForAnyValue:StringEquals": {"kms:ResourceAliases": "alias/orders"}}
    (tmp_path / "by-alias.json").write_text(policy(allow(["kms:Encrypt", "kms:Decrypt"], Condition=by_alias)))
    for alias in ("alias/orders", "alias/next"):
        shell.says(*words(f"key create --alias {alias}"))
    policies = {
        "by-key": "--allow kms:Encrypt,kms:Decrypt --on alias/orders",
        "by-alias": "--document by-alias.json",
        "anywhere": "--allow kms:Encrypt,kms:Decrypt --on *",
    }
    for user, options in policies.items():
        shell.says(*words(f"iam user create {user}"))
        shell.says(*words(f"iam policy put use --user {user} {options} --json"))
        shell.says(*words(f"iam access-key create --user {user} --save {user}.endpoints"))
        with SyncKeyClient(read_endpoints(tmp_path / f"{user}.endpoints")) as client:
            blobs[user] = client.encrypt(key_id="alias/orders", plaintext=b"x").ciphertext_blob
            client.decrypt(ciphertext_blob=blobs[user])

    def preview():
        return shell.says(*words("alias update alias/orders alias/next --dry-run"))

    wait_for(lambda: "old key (6)" in preview())
    assert sorted(re.findall(r"user/(\S+) \w+ be denied kms:(\w+) on the (\w+) key", preview())) == [
        ("by-alias", "Decrypt", "old"),
        ("by-key", "Decrypt", "new"),
        ("by-key", "Encrypt", "new"),
    ]
    shell.says(*words("alias update alias/orders alias/next --json"))
    with SyncKeyClient(read_endpoints(tmp_path / "by-alias.endpoints")) as client:
        client.encrypt(key_id="alias/orders", plaintext=b"x")
        with pytest.raises(errors.AccessDeniedException):
            client.decrypt(ciphertext_blob=blobs["by-alias"])


def test_moving_an_alias_names_callers_whose_conditions_read_the_key(words, capfd, tmp_path):
    """Their conditions have the same text on both keys. One that doesn't read the key, or reads equal tags, holds."""
    shell = Shell(capfd)
    for options in ("alias/tagged --tag team=a", "alias/same --tag team=a", "alias/untagged", "alias/b --tag team=b"):
        shell.says(*words(f"key create --alias {options}"))
    conditions = {
        "by-tag": {"aws:ResourceTag/team": "${kms:EncryptionContext:team}"},
        "by-variable": {"kms:EncryptionContext:team": "${aws:ResourceTag/team}"},
        "by-context": {"kms:EncryptionContext:team": "a"},
    }
    for user, condition in conditions.items():
        (tmp_path / "use.json").write_text(policy(allow("kms:Encrypt", Condition={"StringEquals": condition})))
        shell.says(*words(f"iam user create {user}"))
        shell.says(*words(f"iam policy put use --user {user} --document use.json --json"))
        shell.says(*words(f"iam access-key create --user {user} --save {user}.endpoints"))
        with SyncKeyClient(read_endpoints(tmp_path / f"{user}.endpoints")) as client:
            for _ in range(2):
                client.encrypt(key_id="alias/tagged", plaintext=b"x", encryption_context={"team": "a"})

    def preview(key):
        return shell.says(*words(f"alias update alias/tagged {key} --dry-run"))

    wait_for(lambda: "old key (6)" in preview("alias/same"))
    for key, named in (("same", []), ("untagged", ["by-tag", "by-variable"]), ("b", ["by-tag", "by-variable"])):
        assert sorted(re.findall(r"user/(\S+) \w+ be denied", preview(f"alias/{key}"))) == named
