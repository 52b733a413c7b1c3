"""`keycluster login` against oidc-provider, and the real AWS CLI and OpenTofu through renewals of its session."""

import json
import re
import time
from dataclasses import dataclass

import pytest

from keycluster import SyncKeyClient
from keycluster.console.oidc import CALLBACK_PATH
from keycluster.console.settings import OidcSettings
from tests.support.console.real_provider import (
    DEVICE_GRANT,
    LOGIN_CLIENT_ID,
    USER_CODE,
    WAIT_S_MAX,
    RealProvider,
    real_provider,
    serving,
)
from tests.support.console.site import console_site
from tests.support.integrations.recipes import SCRIPT_S_MAX, Recipe, Workstation, workstation
from tests.support.integrations.terraform import RECIPE, install_provider
from tests.support.paths import TESTS
from tests.support.region.logins import LoginFile, role_for_group
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(900)
GUIDE = TESTS.parent / "docs/access/login.md"
AS_PERSON = "export KEYCLUSTER_ENDPOINTS=$PWD/company.json\n"
ENDED_S = 3_700


@dataclass
class Scene:
    shell: Workstation
    provider: RealProvider
    root: SyncKeyClient
    stored: LoginFile

    def run(self, script, *, status=0):
        return self.shell.run(AS_PERSON + script, status=status)

    def sign_on(self, script, person):
        """Runs a script that logs in, and enters its code. Without a person, denies it. Returns status and output."""
        log = self.shell.directory / "login.log"
        with log.open("w") as output, self.shell.start(AS_PERSON + script, output) as process:
            code = wait_for(lambda: USER_CODE.search(log.read_text()), explain=log.read_text)[0]
            self.provider.approve(code, person) if person else self.provider.deny(code)
            return process.wait(WAIT_S_MAX), log.read_text()

    def log_in(self):
        status, output = self.sign_on("keycluster login; keycluster env --profile work > aws-config", "alice")
        assert status == 0, output

    def end_session(self, key_id):
        self.shell.run(f"keycluster iam session revoke {key_id}")

    @property
    def renewals(self):
        return self.provider.events().count("refresh_token")


@pytest.fixture
def scene(tmp_path):
    with (
        workstation(tmp_path, "aws", "tofu") as shell,
        real_provider(tmp_path, {"alice": ["developers", "kms-operators"]}) as provider,
        SyncKeyClient.from_endpoints(shell.region.endpoints_file, timeout=WAIT_S_MAX) as root,
    ):
        root.register_issuer(url=provider.url, audiences=[LOGIN_CLIENT_ID], keys=provider.keys())
        role_for_group(root, provider.url, "developer", "developers")
        terms = {
            "issuer": provider.url,
            "audience": LOGIN_CLIENT_ID,
            "claim_name": "groups",
            "claim_value": "kms-operators",
        }
        root.bind_operator(name="operators", scope="daily", **terms)
        [export] = Recipe("Set it up", GUIDE).scripts
        shell.run(export.replace("https://login.example.com", f"{provider.url} --oidc-ca {provider.ca_file}"))
        yield Scene(shell, provider, root, LoginFile(tmp_path / "home/.local/state"))


def test_the_guide_works_as_printed_with_one_sign_on(scene):
    headings = "Log in", "Choose a role or a scope", "AWS's SDKs, the AWS CLI and Terraform", "Log out"
    script = "".join(script for heading in headings for script in Recipe(heading, GUIDE).scripts)
    status, output = scene.sign_on(script, "alice")
    assert status == 0, output
    assert "as alice@example.com, with the operator's scope daily" in output
    assert re.search(r'"Arn": "\S+:assumed-role/developer/alice@example.com"', output)
    assert scene.provider.events() == ["listening", DEVICE_GRANT, "refresh_token", "refresh_token", "revoked"]
    assert "you aren't logged in" in scene.run("keycluster key list", status=1)


def test_a_denial_in_the_browser_is_reported(scene):
    status, output = scene.sign_on("keycluster login", None)
    assert (status, "the sign-on was denied or cancelled in the browser" in output) == (1, True), output


def test_twenty_commands_at_once_renew_one_session_until_the_person_leaves(scene):
    scene.log_in()
    for round_ in (1, 2):  # The provider would end the login if the first round had used a refresh token twice.
        scene.stored.pass_time(ENDED_S)
        scene.run(
            "for n in {1..20}; do keycluster whoami --json --timeout 90 > who-$n & started+=($!); done\n"
            'for each in "${started[@]}"; do wait $each; done'
        )
        keys = [json.loads(path.read_text())["AccessKeyId"] for path in scene.shell.directory.glob("who-*")]
        assert (keys, scene.renewals) == ([scene.stored.key_id] * 20, round_)
    scene.provider.set_people({})
    scene.stored.pass_time(ENDED_S)
    assert "a new session needs a new sign-on" in scene.run("keycluster key list", status=1)


def test_the_aws_cli_works_through_a_renewal_and_a_revocation(scene):
    scene.log_in()
    aws = "AWS_CONFIG_FILE=aws-config aws --profile work"
    key = scene.run(f"{aws} kms create-key --query KeyMetadata.KeyId --output text").strip()
    scene.end_session(scene.stored.key_id)
    scene.stored.pass_time(ENDED_S)
    scene.run(f"{aws} kms describe-key --key-id {key}")
    scene.end_session(scene.stored.key_id)
    scene.run(f"{aws} kms disable-key --key-id {key}")
    assert scene.renewals == 2
    scene.run("keycluster logout")
    assert "run `keycluster login`" in scene.run(f"! {aws} kms list-keys")


RESOURCES = """
resource "aws_kms_key" "before" {}

resource "terraform_data" "pause" {
  depends_on = [aws_kms_key.before]
  provisioner "local-exec" {
    command = "touch paused; timeout 300 sh -c 'until test -e go-on; do sleep 0.1; done'"
  }
}

resource "aws_kms_key" "after" {
  depends_on = [terraform_data.pause]
}
"""


def test_one_run_of_opentofu_outlasts_its_session(scene):
    shell, seconds = scene.shell, 40
    install_provider(shell)
    shell.save({"provider.tf": Recipe(RECIPE).files["provider.tf"], "main.tf": RESOURCES})
    scene.log_in()
    shell.variables |= {"AWS_CONFIG_FILE": str(shell.directory / "aws-config"), "AWS_PROFILE": "work"}
    shell.variables["TF_VAR_endpoint"] = shell.region.nodes("eu-home-1")[0].aws
    scene.run("tofu plan -out=plan; keycluster login")
    scene.stored.shorten_session(seconds)
    with shell.start("tofu apply plan") as apply:
        wait_for(lambda: (shell.directory / "paused").exists() or apply.poll() is not None)
        session, renewals = scene.stored.read()["session"], scene.renewals
        assert session["seconds"] == seconds, "OpenTofu should have begun with the short session"
        wait_for(lambda: time.time() > session["began"]["date"] + seconds)
        scene.end_session(session["access_key_id"])
        shell.save({"go-on": ""})
        output = apply.communicate(timeout=SCRIPT_S_MAX)[0]
    assert ("Resources: 3 added" in output, scene.renewals) == (True, renewals + 1), output


def test_the_console_signs_an_operator_on(scene, tmp_path):
    (tmp_path / "second").mkdir()
    provider, region = RealProvider(tmp_path / "second"), scene.shell.region
    settings = OidcSettings(provider.url, "console", (), "secret", ca_file=provider.ca_file, operator_scopes=("read",))
    with console_site(region, oidc=settings) as site:
        client = {"client_id": "console", "client_secret": "secret", "redirect_uris": [site.url + CALLBACK_PATH]}
        with serving(provider, {"bob": ["readers"]}, client), provider.browser() as browser:
            scene.root.register_issuer(url=provider.url, audiences=["console"], keys=provider.keys())
            terms = {"issuer": provider.url, "audience": "console", "claim_name": "groups", "claim_value": "readers"}
            scene.root.bind_operator(name="readers", scope="read", **terms)
            provider.sign_on(browser, browser.get(f"{site.url}/login/oidc?scope=read"), "bob")
            page = browser.get(f"{site.url}/accounts")
    assert (page.status_code, "bob@example.com" in page.text) == (200, True)
