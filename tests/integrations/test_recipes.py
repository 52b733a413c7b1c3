"""The recipes of docs/integrations/recipes.md work as printed, with the permissions that they name."""

import json
import re
import shutil
import urllib.request
from contextlib import contextmanager, suppress

import pytest

from tests.support.integrations.recipes import Recipe, workstation
from tests.support.ports import free_port
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    with workstation(tmp_path_factory.mktemp("recipes"), "aws", "cosign", "duckdb", "sops", "vault") as shell:
        yield shell


def test_aws_cli_uses_a_users_profile_and_a_roles(shell):
    output = shell.follow(Recipe("AWS CLI"))
    assert "\na note\n" in output
    assert '"AliasName": "alias/notes"' in output
    assert "AccessDeniedException" in shell.run("aws --profile keycluster kms list-aliases", status=254)
    assert (shell.directory / "home/.aws/config").stat().st_mode & 0o077 == 0


def test_cosign_creates_a_key_signs_and_verifies(shell):
    recipe = Recipe("cosign")
    assert "Verified OK" in shell.follow(recipe)
    verify = recipe.scripts[-1].splitlines()[-1]
    assert "Verified OK" not in shell.run(f"echo 'version 2' > release.txt; {verify}", status=1)


def test_sops_encrypts_and_needs_only_decrypt_to_decrypt(shell):
    assert shell.follow(Recipe("SOPS")).endswith("password: correct horse\n")
    assert "correct horse" not in (shell.directory / "secrets.enc.yaml").read_text()
    decrypt = 'eval "$(keycluster env --endpoints sops.json)"; sops decrypt secrets.enc.yaml'
    shell.run("keycluster iam policy put secrets --user sops --allow kms:Decrypt --on alias/sops")
    assert shell.run(decrypt) == "password: correct horse\n"
    assert "DisabledException" in shell.run(f"keycluster key disable alias/sops; {decrypt}", status=128)
    shell.run("keycluster key enable alias/sops; keycluster alias update alias/sops $(keycluster key create)")
    assert "correct horse" in shell.run(decrypt)


def test_vault_unseals_itself_after_a_crash_unless_its_key_is_disabled(shell):
    recipe, port = Recipe("Vault"), str(free_port(2))
    shell.save({name: content.replace("8200", port) for name, content in recipe.files.items()})
    prepare, serve, initialise, replace, retire = (script.replace("8200", port) for script in recipe.scripts)
    log = shell.directory / "vault.log"

    def is_sealed():
        """Returns None while Vault isn't listening."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(f"http://127.0.0.1:{port}/v1/sys/seal-status", timeout=10) as response:
            return json.load(response)["sealed"]

    @contextmanager
    def server():
        with log.open("w") as output, shell.start(serve, output) as process:
            wait_for(lambda: is_sealed() is not None or process.poll() is not None)
            assert process.poll() is None, log.read_text()
            yield
        wait_for(lambda: is_sealed() is None)

    shell.run(prepare)
    with server():
        shell.run(initialise)
        wait_for(lambda: is_sealed() is False)
    shell.run(replace)
    with server():
        wait_for(lambda: is_sealed() is False)
        wait_for(lambda: "post-unseal setup complete" in log.read_text())
    shell.run(retire)
    with server():
        wait_for(lambda: is_sealed() is False)
    shell.run("keycluster key disable alias/vault")
    with server():
        wait_for(lambda: "DisabledException" in log.read_text())
        assert is_sealed()
        shell.run("keycluster key enable alias/vault")
        wait_for(lambda: is_sealed() is False)


def test_duckdb_counts_each_record_once(shell):
    recipe = Recipe("DuckDB")
    shell.save({"trail.sql": "SET autoinstall_known_extensions = false;\n" + recipe.files["trail.sql"]})
    iam = shell.boto3("iam")
    iam.create_user(UserName="mallory")
    access_key = iam.create_access_key(UserName="mallory")["AccessKey"]
    kms = shell.boto3("kms", (access_key["AccessKeyId"], access_key["SecretAccessKey"]))
    for _ in range(3):
        with pytest.raises(kms.exceptions.ClientError, match="AccessDenied"):
            kms.list_keys()
    wait_for(lambda: shell.run("keycluster audit query my-region --caller mallory --json || :").count("eventID") == 3)
    trail = shell.directory / "my-region/objects/AWSLogs"
    for path in list(trail.glob("*/CloudTrail/**/*.json.gz")):
        shutil.copy(path, path.with_name(f"again-{path.name}"))
    [query] = recipe.scripts
    table = shell.run(query)
    assert re.search(r"user/mallory +│ ListKeys +│ +3 +│ +3 +│", table), table
    assert re.search(r":root +│ CreateUser +│ +\d+ +│ +0 +│", table), table
