"""`keycluster login` and its users, with a real region and a scripted provider."""

import configparser
import json
import os
import shlex
import signal
import stat
import subprocess
import sys
import threading
import time
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import anyio
import pytest

from keycluster import AssumeRole, Credentials, KeyClient, SyncKeyClient, errors, read_endpoints
from keycluster.client.credentials import OperatorToken
from keycluster.client.sign_on import device_flow
from tests.support import other_systems
from tests.support.console.certificate import write_certificate
from tests.support.console.device_provider import CLIENT_ID, device_provider
from tests.support.identity_machine import trust_policy
from tests.support.issuer_server import DOCUMENT, response
from tests.support.ports import free_port
from tests.support.region.cli_shell import CommandLine
from tests.support.region.dev_region import COMMAND_S_MAX, dev_region
from tests.support.region.logins import LoginFile, role_for_group
from tests.support.token_issuer import key_set
from tests.support.waiting import wait_for

ACCOUNT = "123456789012"
DEVELOPER, REVIEWER = f"arn:aws:iam::{ACCOUNT}:role/developer", f"arn:aws:iam::{ACCOUNT}:role/team/reviewer"
SESSION = f"arn:aws:sts::{ACCOUNT}:assumed-role/developer/alice@example.com"
DUE_S, ENDED_S = 2_500, 3_700
OUTAGE = response(status="503 Service Unavailable")


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1", "--tls") as running:
        yield running


@pytest.fixture(scope="module")
def root(region):
    with SyncKeyClient.from_endpoints(region.endpoints_file, timeout=COMMAND_S_MAX) as client:
        yield client


@pytest.fixture(scope="module")
def server(root):
    with device_provider() as provider:
        root.register_issuer(url=provider.url, audiences=[CLIENT_ID], keys=key_set(provider.signer))
        role_for_group(root, provider.url, "developer", "developers")
        role_for_group(root, provider.url, "reviewer", "developers", "/team/")
        role_for_group(root, provider.url, "admin", "admins")
        for group, scope in (("readers", "read"), ("operators", "daily")):
            terms = {"issuer": provider.url, "audience": CLIENT_ID, "claim_name": "groups", "claim_value": group}
            root.bind_operator(name=group, scope=scope, **terms)
        yield provider


@pytest.fixture
def provider(server):
    server.reset()
    return server


@pytest.fixture
def stored(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return LoginFile(tmp_path / "state")


@pytest.fixture
def cli(region, provider, stored, tmp_path, capfd, monkeypatch):
    """Uses company.json, which offers one role. No output of its commands may contain a secret of the provider."""

    class Checked(CommandLine):
        def run(self, line):
            status, printed, said = super().run(line)
            assert not any(secret in printed + said for secret in provider.secrets)
            return status, printed, said

        def export(self, options):
            return self.run(f"endpoints export {options} --endpoints {region.endpoints_file}")

    cli = Checked(region, tmp_path, capfd, monkeypatch)
    monkeypatch.setattr(device_flow, "sleep", lambda _: None)
    monkeypatch.setattr("keycluster.client.system.disable_core_dumps", lambda: None)
    Path("provider.pem").write_text(provider.ca_pem)
    login = f"--oidc-issuer {provider.url} --oidc-client-id {CLIENT_ID} --oidc-ca provider.pem"
    assert cli.export(f"company.json {login} --oidc-role {DEVELOPER}")[0] == 0
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(tmp_path / "company.json"))
    return cli


@pytest.fixture
def typed(monkeypatch):
    """Lines that the person types on a terminal."""
    lines = []
    monkeypatch.setattr("keycluster.cli.access.login.has_terminal", lambda: True)
    monkeypatch.setattr("keycluster.cli.access.login.input_lines", lambda: iter([lines.pop(0)] if lines else []))
    return lines


def edited_copy(name, **fields):
    Path(name).write_text(json.dumps(json.loads(Path("company.json").read_text()) | fields))
    return name


def client_of(session):
    key = Credentials(session["access_key_id"], session["secret_access_key"])
    return SyncKeyClient(replace(read_endpoints("company.json"), credentials=key))


def is_accepted(session):
    try:
        with client_of(session):
            return True
    except errors.UnrecognizedClientException:
        return False


def revoke(stored):
    with client_of(stored.read()["session"]) as client:
        client.end_session()


def start(*words):
    return subprocess.Popen([sys.executable, "-m", "keycluster", *words], stdout=subprocess.PIPE, text=True)


# Logging in.


def test_commands_and_both_clients_share_one_session_that_is_named_after_the_person(cli, provider, stored):
    assert "you aren't logged in to this region" in cli.fails("key list")
    assert cli.ok("login") == f"logged in to us-east-1 as alice@example.com, with the role {DEVELOPER}"
    cli.ok("key create")
    with SyncKeyClient.from_endpoints("company.json") as client:
        assert client.sts.get_caller_identity().arn == SESSION

    async def caller():
        async with KeyClient.from_endpoints("company.json") as client:
            return (await client.sts.get_caller_identity()).arn

    assert anyio.run(caller, backend="trio") == cli.json("whoami")["Arn"] == SESSION
    assert "ends in 60 min" in cli.ok("whoami")
    assert provider.grants == ["device"]
    assert [stat.S_IMODE(path.stat().st_mode) for path in (stored.path, stored.directory)] == [0o600, 0o700]


def test_another_choice_needs_no_sign_on_and_a_refused_one_changes_nothing(cli, provider):
    cli.export(f"company.json --oidc-role {DEVELOPER} --oidc-role {REVIEWER}")
    status, _, said = cli.run("login")
    assert (status, "give --role" in said, provider.grants) == (2, True, [])
    assert "you are signed on: choose again" in cli.fails(f"login --role {ACCOUNT}/admin")
    assert "neither a role nor an operator's scope" in cli.fails("key list")
    assert REVIEWER in cli.ok(f"login --role {ACCOUNT}/reviewer")
    assert "AccessDenied" in cli.fails(f"login --role {ACCOUNT}/admin")
    assert REVIEWER in cli.ok("login"), "a repetition keeps the choice"
    provider.claims["groups"] = ["admins"]
    cli.ok(f"login --role {ACCOUNT}/admin")
    assert provider.grants.count("device") == 1


def test_a_terminal_offers_the_roles_and_then_the_persons_scopes(cli, provider, typed):
    provider.claims["groups"] += ["readers", "operators"]
    typed += ["7", "2", "2"]
    _, printed, said = cli.run("login")
    assert f"1  the role {DEVELOPER}\n  2  an operator's scope\n" in said
    assert "1  the operator's scope daily\n  2  the operator's scope read\n" in said
    assert printed.endswith("with the operator's scope read\n")
    typed += [""]
    assert cli.ok("login").endswith("scope read")
    typed += ["1"]
    assert cli.ok("login").endswith(DEVELOPER)
    assert "the input ended" in cli.fails("login")


def test_a_new_oauth_scope_or_an_ended_login_signs_on_again(cli, provider, stored):
    cli.ok("login")
    cli.export("company.json --oidc-scopes 'groups offline_access'")
    cli.ok("login")
    provider.refresh_token = None
    cli.ok("login")
    stored.path.write_text("{")
    cli.ok("login")
    assert provider.grants == ["device"] * 4


@pytest.mark.parametrize("offset_s", [-7_200, 7_200])
def test_a_wrong_clock_at_the_provider_is_named(cli, provider, offset_s):
    provider.clock_offset_s = offset_s
    assert "its clock or the region's is wrong" in cli.fails("login")


def test_a_denial_and_an_unreachable_region_fail_in_one_line(cli, provider):
    provider.script = ["access_denied"]
    assert "keycluster: the sign-on was denied" in cli.fails("login")
    node = {"id": "n1", "az": "a", "native": f"127.0.0.1:{free_port()}"}
    down = edited_copy("down.json", regions={"us-east-1": {"nodes": [node]}})
    assert "WDJB" not in cli.fails(f"login --endpoints {down} --timeout 0.3")


def test_a_file_with_an_access_key_has_no_login(cli, region):
    assert "has no `login` section" in cli.fails(f"login --endpoints {region.endpoints_file}")
    assert cli.json(f"whoami --endpoints {region.endpoints_file}")["Arn"].endswith(":root")


# The login's file.


def test_no_login_is_stored_where_others_can_read_it(cli, provider, stored):
    stored.directory.mkdir(parents=True)
    stored.directory.chmod(0o755)
    assert "isn't private to this user" in cli.fails("login")
    assert provider.grants == []
    stored.directory.chmod(0o700)
    cli.ok("login")
    stored.path.chmod(0o644)
    assert "isn't private to this user" in cli.fails("key list")


def test_a_file_that_trusts_anybody_else_does_not_get_the_login(cli, provider, stored, tmp_path):
    cli.ok("login")
    stored.pass_time(DUE_S)
    content, other_ca = json.loads(Path("company.json").read_text()), write_certificate(tmp_path)[0].read_text()
    Path("both.pem").write_text(Path("company.ca.pem").read_text() + other_ca)
    for fields in (
        {"ca_file": "both.pem"},
        {"regions": {"other": content["regions"]["us-east-1"]}},
        {"login": content["login"] | {"client_id": "other"}},
        {"login": content["login"] | {"issuer": f"{provider.url}/other"}},
        {"login": content["login"] | {"ca_certificates": provider.ca_pem + other_ca}},
    ):
        assert "you aren't logged in" in cli.fails(f"key list --endpoints {edited_copy('other.json', **fields)}")
    # The CAs that the client has loaded count, and not those that the file named earlier.
    with pytest.raises(errors.CredentialsUnavailable, match="aren't logged in"):
        SyncKeyClient(replace(read_endpoints("company.json"), ca_file="both.pem")).__enter__()
    assert provider.grants == ["device"]
    cli.ok(f"key list --endpoints {edited_copy('copy.json')}")


# Renewal.


def test_a_due_session_is_renewed_with_a_new_token(cli, provider, stored):
    cli.ok("login")
    keys = {stored.key_id}
    for seconds in (DUE_S, ENDED_S):
        stored.pass_time(seconds)
        keys.add(cli.json("whoami")["AccessKeyId"])
    assert (len(keys), provider.grants) == (3, ["device", "refresh", "refresh"])


@pytest.mark.parametrize(("clock", "seconds"), [("date", 86_400), ("date", -86_400), ("machine", -500)])
def test_a_jump_of_the_date_or_a_reboot_costs_one_renewal(cli, provider, stored, clock, seconds):
    cli.ok("login")
    stored.pass_time(seconds, clocks=(clock,))
    cli.ok("key list")
    cli.ok("key list")
    assert provider.grants == ["device", "refresh"]


def test_a_revoked_session_is_replaced_at_once(cli, provider, stored, root):
    cli.ok("login")
    revoke(stored)
    with SyncKeyClient.from_endpoints("company.json") as client:
        revoke(stored)
        assert client.sts.get_caller_identity().arn == SESSION
    revoke(stored)
    trust = trust_policy({"AWS": DEVELOPER})
    chained = AssumeRole(root.iam.create_role(role_name="chained", assume_role_policy_document=trust).role.arn)
    with SyncKeyClient.from_endpoints("company.json", credentials=chained) as client:
        assert "assumed-role/chained" in client.sts.get_caller_identity().arn
    assert provider.grants.count("refresh") == 3
    provider.claims["groups"] = []
    revoke(stored)
    assert f"the region refuses the role {DEVELOPER}" in cli.fails("key list")


def test_a_session_outlasts_the_providers_outage_until_it_ends(cli, provider, stored, caplog):
    cli.ok("login")
    provider.responses[DOCUMENT] = OUTAGE
    stored.pass_time(DUE_S)
    asked = len(provider.requests)
    cli.ok("key list")
    cli.ok("key list")
    assert len(provider.requests) == asked + 1, "not every command should wait for the provider"
    assert "the session still works, but can't be renewed" in caplog.text
    stored.pass_time(ENDED_S)
    assert "the login can't be renewed: https://" in cli.fails("key list")
    provider.offer()
    cli.ok("key list")


@pytest.mark.parametrize("reason", ["gives no refresh token", "refuses: invalid_grant"])
def test_without_a_refresh_token_a_login_lasts_as_long_as_its_session(cli, provider, stored, reason):
    provider.gives_refresh_tokens = "gives" not in reason
    cli.ok("login")
    provider.refresh_token = None
    stored.pass_time(DUE_S)
    cli.ok("key list")
    stored.pass_time(ENDED_S)
    said = cli.fails("key list")
    assert (reason in said, "run `keycluster login`" in said) == (True, True), said


def test_a_refreshed_token_for_another_person_is_refused(cli, provider, stored):
    cli.ok("login")
    provider.claims["sub"] = "bob"
    stored.pass_time(ENDED_S)
    assert "is for another person" in cli.fails("key list")


def test_concurrent_clients_redeem_the_refresh_token_once(cli, provider, stored):
    cli.ok("login")
    stored.pass_time(ENDED_S)

    async def call():
        async with KeyClient.from_endpoints("company.json", timeout=COMMAND_S_MAX) as client:
            await client.list_keys()

    async def call_all():
        async with anyio.create_task_group() as group:
            for _ in range(20):
                group.start_soon(call)

    anyio.run(call_all)
    assert (provider.grants, stored.read()["earlier"]) == (["device", "refresh"], [])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_only_a_kill_during_the_redemption_loses_the_login(cli, provider, stored, number):
    cli.ok("login")
    stored.pass_time(ENDED_S)
    may_respond = threading.Event()
    provider.after_rotation = lambda: may_respond.wait(COMMAND_S_MAX)
    with start("key", "list") as command:
        wait_for(lambda: "refresh" in provider.grants)
        command.send_signal(number)
        threading.Timer(1, may_respond.set).start()  # A process that doesn't wait for the response is gone by then.
        command.wait(COMMAND_S_MAX)
    if number == signal.SIGINT:
        cli.ok("key list")
    else:
        assert "the last renewal was interrupted" in cli.fails("key list")


def test_a_renewal_needs_no_call_that_macos_lacks(cli, provider, stored):
    cli.ok("login")
    stored.pass_time(ENDED_S)
    code = "from keycluster.__main__ import main; raise SystemExit(main())"
    subprocess.run(other_systems.command("macOS", code, "key", "list"), check=True, timeout=COMMAND_S_MAX)
    assert provider.grants == ["device", "refresh"]


def test_a_full_disk_stops_a_renewal_before_the_token_is_spent(cli, provider, stored, monkeypatch):
    def fail(_):
        raise OSError(28, os.strerror(28))

    cli.ok("login")
    stored.pass_time(ENDED_S)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        assert "No space left" in cli.fails("key list")
    cli.ok("key list")
    assert provider.grants == ["device", "refresh"]


# Operators.


def test_an_operator_keeps_their_scope_and_login_secret_through_renewals(cli, provider, stored):
    provider.claims["groups"] = ["operators"]
    content = json.loads(Path("company.json").read_text())
    edited_copy("company.json", login=content["login"] | {"roles": []})
    assert cli.ok("login").endswith("with the operator's scope daily")
    first = stored.read()
    provider.claims["groups"] += ["readers"]
    stored.pass_time(ENDED_S)
    cli.ok("status")
    cli.ok("account list")
    shown = cli.json("whoami")
    assert (shown["Name"], shown["Scope"], shown["Binding"]) == ("alice@example.com", "daily", "operators")
    assert (stored.read()["secret"] == first["secret"], stored.key_id == first["session"]["access_key_id"]) == (1, 0)
    assert "can't call the AWS API" in cli.fails("env --format process")
    assert "doesn't get the scope audit" in cli.fails("login --scope audit")
    cli.ok("logout")
    assert not is_accepted(first["session"])
    assert "give --scope: you have daily, read" in cli.fails("login")


def test_doctor_tests_the_public_address_with_an_operators_session(cli, provider, region):
    provider.claims["groups"] = ["operators"]
    cli.ok("login --scope daily")
    cli.ok(f"region address set {region.nodes()[0].aws} --endpoints {region.endpoints_file}")
    try:
        checks = json.loads(cli.run("doctor --json")[1])["checks"]
    finally:
        cli.ok(f"region address unset --endpoints {region.endpoints_file}")
    [address] = (check for check in checks if "address" in check["name"])
    assert address["findings"] == []


@pytest.mark.slow
def test_status_tests_the_public_address_with_an_operators_session(cli, provider, tmp_path):
    provider.claims["groups"] = ["operators"]
    with dev_region(tmp_path / "larger", "--nodes", "3") as larger:  # With one node, `status` skips that test.
        with SyncKeyClient.from_endpoints(larger.endpoints_file, timeout=COMMAND_S_MAX) as root:
            root.register_issuer(url=provider.url, audiences=[CLIENT_ID], keys=key_set(provider.signer))
            terms = {"issuer": provider.url, "audience": CLIENT_ID, "claim_name": "groups", "claim_value": "operators"}
            root.bind_operator(name="operators", scope="daily", **terms)
        cli.ok(f"endpoints export company.json --endpoints {larger.endpoints_file}")
        cli.ok("login --scope daily")
        [found] = json.loads(cli.run("status --json")[1])["regions"].values()
    assert "address" in {finding["check"] for finding in found["findings"]}


def test_a_job_gets_an_operators_session_with_its_token(cli, provider):
    assert cli.export("job.json --operator-scope read --web-identity-token-file token")[0] == 0
    Path("token").write_text(provider.identity_token())
    assert "can't get the scope read with the token in" in cli.fails("account list --endpoints job.json")
    provider.claims["groups"] = ["readers"]
    Path("token").write_text(provider.identity_token())
    cli.ok("status --endpoints job.json")
    assert cli.json("whoami --endpoints job.json")["Scope"] == "read"


def test_a_jobs_doctor_starts_one_session_for_all_of_its_clients(cli, provider, monkeypatch):
    """Otherwise a regular check would use up the job's sessions."""
    provider.claims["groups"] = ["readers"]
    Path("token").write_text(provider.identity_token())
    cli.export("job.json --operator-scope read --web-identity-token-file token")
    real, fetches = OperatorToken.fetch, []
    monkeypatch.setattr(OperatorToken, "fetch", lambda *given: fetches.append(given) or real(*given))
    assert json.loads(cli.run("doctor --json --endpoints job.json")[1])["checks"]
    assert len(fetches) == 1


# AWS's SDKs.


def test_a_profile_has_no_secret_and_its_process_renews_the_session(cli, provider, stored, tmp_path):
    cli.ok("login")
    (tmp_path / "with space").mkdir()
    copy = edited_copy("with space/company.json", ca_file=str(tmp_path / "company.ca.pem"))
    profile = configparser.ConfigParser(interpolation=None)
    profile.read_string(cli.ok(f"env --profile work --endpoints '{copy}'"))
    assert profile["profile work"].keys() == {"region", "endpoint_url", "credential_process", "ca_bundle"}
    stored.pass_time(DUE_S)
    words = shlex.split(profile["profile work"]["credential_process"])
    given = json.loads(cli.ok(shlex.join(words[words.index("env") :])))
    assert (given["Version"], given["AccessKeyId"], provider.grants) == (1, stored.key_id, ["device", "refresh"])
    assert 3_400 < datetime.fromisoformat(given["Expiration"]).timestamp() - time.time() < 3_541
    assert cli.json("env")["AWS_SESSION_TOKEN"] == given["SessionToken"]
    assert "can't have the character $" in cli.fails(f"env --profile work --endpoints '{edited_copy('$(id).json')}'")


# Logging out.


def test_logout_ends_all_sessions_and_revokes_the_refresh_token(cli, provider, stored):
    cli.ok("login")
    stored.pass_time(DUE_S)
    cli.ok("key list")
    cli.ok(f"login --role {REVIEWER}")
    sessions = [stored.read()["session"], *stored.read()["earlier"]]
    assert list(map(is_accepted, sessions)) == [True] * 3
    assert cli.ok("logout") == "logged out of us-east-1"
    assert (list(map(is_accepted, sessions)), provider.refresh_token) == ([False] * 3, None)
    assert not any(path.stat().st_size for path in stored.directory.iterdir())
    assert cli.ok("logout") == "you weren't logged in"


def test_an_incomplete_logout_deletes_the_file_and_says_what_remains(cli, provider, stored):
    cli.ok("login")
    provider.responses[DOCUMENT] = OUTAGE
    node = {"id": "n1", "az": "a", "native": f"127.0.0.1:{free_port()}"}
    down = edited_copy("down.json", regions={"us-east-1": {"nodes": [node]}})
    status, _, said = cli.run(f"logout --endpoints {down} --timeout 0.3")
    assert (status, "but not revoked" in said, "may accept it for up to an hour" in said) == (1, True, True)
    assert not list(stored.directory.glob("*.json"))


def test_logout_warns_of_a_provider_without_revocation(cli, provider):
    cli.ok("login")
    provider.offer(revocation_endpoint=None)
    status, _, said = cli.run("logout")
    assert (status, "offers no revocation" in said) == (0, True)


# The endpoints file.


def test_an_export_keeps_its_login_and_has_no_secret(cli, provider, tmp_path):
    before = Path("company.json").read_text()
    assert json.loads(before).keys() == {"regions", "ca_file", "login"}, "an older client must find no credentials"
    certificate, key = write_certificate(tmp_path)
    assert cli.export("company.json")[0] == 0
    assert Path("company.json").read_text() == before
    Path("both.pem").write_text(key.read_text() + certificate.read_text())
    assert cli.export("company.json --oidc-ca both.pem")[0] == 0
    assert json.loads(Path("company.json").read_text())["login"]["ca_certificates"] == certificate.read_text()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("new.json --oidc-issuer https://provider.test", "needs --oidc-issuer and --oidc-client-id"),
        ("new.json --oidc-issuer http://provider.test --oidc-client-id c", "begins with https://"),
        ("company.json --oidc-ca company.json", "contains no certificate"),
        ("company.json --botocore", "either a login or another source"),
        ("new.json --botocore --operator-scope read", "excludes --botocore"),
    ],
)
def test_a_wrong_export_is_refused(cli, options, message):
    assert message in cli.export(options)[2]
    assert not Path("new.json").exists()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"role_arn": DEVELOPER}, "`login` and `role_arn` exclude each other"),
        ({"login": {"issuer": "https://provider.test"}}, "client_id"),
        ({"login": None, "operator_scope": "read", "credential_source": "botocore"}, "exclude each other"),
        ({"login": None, "operator_scope": "read"}, "needs `web_identity_token_file`"),
    ],
)
def test_an_ambiguous_file_is_refused(cli, fields, message):
    assert message in cli.fails(f"key list --endpoints {edited_copy('wrong.json', **fields)}")
