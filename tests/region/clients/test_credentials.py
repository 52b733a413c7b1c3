"""Credential providers against real regions."""

import asyncio
import json
import subprocess
import sys
import time
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from keycluster import AssumeRole, BotocoreChain, Credentials, KeyClient, SyncKeyClient, WebIdentity, errors
from keycluster import read_endpoints as read
from keycluster.cli.main import main
from keycluster.client import credentials, renewal
from keycluster.cluster.types import ClusterTime
from tests.support.paths import TESTS
from tests.support.region.dev_region import FULL, dev_region
from tests.support.token_issuer import SUBJECT, URL, TokenIssuer, key_set
from tests.support.waiting import wait_for

ACCOUNT = "arn:aws:iam::123456789012"
API = f"{ACCOUNT}:role/api"
ISSUER = TokenIssuer("ES256")


def policy(**statement):
    return json.dumps({"Version": "2012-10-17", "Statement": {"Effect": "Allow", **statement}})


def write(path, text):
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def token(**claims):
    return ISSUER.token(ISSUER.claims(ClusterTime(time.time_ns()), **claims))


def prepare_pod(region, admin, folder):
    """Returns an endpoints file without secrets, whose role trusts the file `token` beside it."""
    admin.register_issuer(url=URL, keys=key_set(ISSUER))
    name = URL.removeprefix("https://")
    trust = policy(
        Principal={"Federated": f"{ACCOUNT}:oidc-provider/{name}"},
        Action="sts:AssumeRoleWithWebIdentity",
        Condition={"StringEquals": {f"{name}:sub": SUBJECT}},
    )
    admin.iam.create_role(role_name="api", assume_role_policy_document=trust)
    admin.iam.put_role_policy(role_name="api", policy_name="keys", policy_document=policy(Action="kms:*", Resource="*"))
    write(folder / "token", token())
    words = ["--assume-role", API, "--web-identity-token-file", "token", "--endpoints", str(region.endpoints_file)]
    for _ in range(2):
        assert main(["endpoints", "export", str(folder / "pod.json"), *words]) == 0
    return folder / "pod.json"


@pytest.fixture(scope="module")
def region(tmp_path_factory):
    with dev_region(tmp_path_factory.mktemp("credentials") / "region", "--nodes", "1") as started:
        yield started


@pytest.fixture(scope="module")
def admin(region):
    with SyncKeyClient.from_endpoints(region.endpoints_file) as client:
        yield client


@pytest.fixture(scope="module")
def pod(region, admin, tmp_path_factory):
    return prepare_pod(region, admin, tmp_path_factory.mktemp("pod"))


class User:
    def __init__(self, region, admin, name, folder):
        self._region, self._admin, self.name, self.file, self.key = region, admin, name, folder / "user.json", None
        self.arn = admin.iam.create_user(user_name=name).user.arn
        self.rotate()

    def rotate(self, **fields):
        """Replaces the file, and deletes the old access key immediately."""
        old, self.key = self.key, self._admin.iam.create_access_key(user_name=self.name).access_key
        secrets = {"access_key_id": self.key.access_key_id, "secret_access_key": self.key.secret_access_key}
        write(self.file, json.dumps(self._region.read() | secrets | fields))
        if old is not None:
            self._admin.iam.delete_access_key(user_name=self.name, access_key_id=old.access_key_id)

    def role(self, **statement):
        trust = policy(Principal={"AWS": self.arn}, Action="sts:AssumeRole", **statement)
        return self._admin.iam.create_role(role_name=self.name, assume_role_policy_document=trust).role.arn


@pytest.fixture
def user(region, admin, tmp_path, request):
    return User(region, admin, request.node.originalname[-60:], tmp_path)


def test_a_file_is_read_again_but_explicit_credentials_win(user, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = read("user.json")
    explicit = Credentials(user.key.access_key_id, user.key.secret_access_key)
    assert first.credentials == explicit
    following = SyncKeyClient.from_endpoints("user.json"), SyncKeyClient(replace(first, nodes=first.nodes))
    fixed = (
        SyncKeyClient.from_endpoints("user.json", credentials=explicit),
        SyncKeyClient(replace(first, credentials=explicit)),
        SyncKeyClient(replace(first, credentials=replace(first.credentials, secret_access_key="x"))),
    )
    following[0].connect()  # The other one first connects after the rotation.
    monkeypatch.chdir("/")
    user.rotate()
    for client in following:
        with client:
            assert client.sts.get_caller_identity().arn == user.arn
    for client in fixed:
        with pytest.raises(errors.UnrecognizedClientException), client:
            pass


def test_a_role_survives_the_rotation_of_its_source_and_the_revocation_of_its_session(user, admin):
    role = user.role(Condition={"StringEquals": {"sts:ExternalId": "hidden-id"}})
    fields = {"role_arn": role, "external_id": "hidden-id", "role_session_name": "job"}
    user.rotate(**fields)
    assert "hidden-id" not in repr(read(user.file))
    with SyncKeyClient.from_endpoints(user.file) as client:
        for revoke in (lambda: user.rotate(**fields), lambda: admin.revoke_role_sessions(role_name=user.name)):
            revoke()
            assert client.sts.get_caller_identity().arn.endswith(f":assumed-role/{user.name}/job")
        admin.iam.delete_role(role_name=user.name)
        with pytest.raises(errors.UnrecognizedClientException, match=f"can't assume {role}: AccessDenied"):
            client.sts.get_caller_identity()


def test_a_running_client_follows_the_files_role_and_outlasts_a_damaged_file(user, admin, monkeypatch):
    monkeypatch.setattr(renewal, "CHECK_SECONDS", 0.05)
    role, original = user.role(), json.loads(user.file.read_text())

    def is_called(name):
        return client.sts.get_caller_identity().arn.endswith(name)

    with SyncKeyClient.from_endpoints(user.file) as client:
        for name in ("first", "second"):
            write(user.file, json.dumps(original | {"role_arn": role, "role_session_name": name}))
            wait_for(partial(is_called, name))
        unopened = SyncKeyClient.from_endpoints(user.file)  # Like a forked worker, it has no session yet.
        user.file.write_text("{")
        admin.revoke_role_sessions(role_name=user.name)
        assert is_called("second")
    with unopened as client:
        assert is_called("second")


def test_a_later_client_does_not_return_to_the_key_that_a_role_has_replaced(user):
    """A forked worker is such a client."""
    endpoints, reopened = read(user.file), KeyClient.from_endpoints(user.file)

    async def caller(client):
        async with client:
            return (await client.sts.get_caller_identity()).arn

    assert asyncio.run(caller(reopened)) == user.arn
    write(user.file, json.dumps(json.loads(user.file.read_text()) | {"role_arn": user.role()}))
    assert "assumed-role" in asyncio.run(caller(KeyClient(endpoints)))
    assert "assumed-role" in asyncio.run(caller(reopened))
    user.file.unlink()
    assert "assumed-role" in asyncio.run(caller(KeyClient(endpoints)))


def test_a_later_client_forgets_content_that_the_file_had_briefly(user):
    bare = user.file.read_text()
    write(user.file, limited := json.dumps(json.loads(bare) | {"role_arn": user.role()}))
    endpoints = read(user.file)

    async def run():
        async with KeyClient(endpoints) as running:
            write(user.file, bare)
            async with KeyClient(endpoints) as brief:
                assert (await brief.sts.get_caller_identity()).arn == user.arn
            write(user.file, limited)
            await running._region._renew(is_needed=False)
            user.file.unlink()
            async with KeyClient(endpoints) as later:
                assert "assumed-role" in (await later.sts.get_caller_identity()).arn

    asyncio.run(run())


def test_a_server_logs_each_time_that_its_file_breaks(user):
    script = f"""
import pathlib
from keycluster import SyncKeyClient
from keycluster.node.common.daemon.server_process import set_up_logging
from keycluster.client import renewal
from tests.support.waiting import wait_for
set_up_logging("info", json=True)
renewal.CHECK_SECONDS = 0.01
file = pathlib.Path({str(user.file)!r})
with SyncKeyClient.from_endpoints(file) as client:
    region = client._runner.acquire().client._region
    for _ in range(2):
        file.rename(file.with_name("away"))
        wait_for(lambda: region._failure)
        file.with_name("away").rename(file)
        wait_for(lambda: not region._failure)
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=100, check=True, cwd=TESTS.parent
    )
    assert ["can't be renewed" in json.loads(line)["event"] for line in done.stderr.splitlines()] == [True, True]


def test_anothers_expired_token_renews_nothing(user, admin, pod):
    with SyncKeyClient.from_endpoints(user.file, credentials=AssumeRole(user.role())) as client:
        with pytest.raises(errors.ExpiredTokenException):
            client.sts.assume_role_with_web_identity(
                role_arn=API, web_identity_token=token(exp=1), role_session_name="xx"
            )
        assert len(admin.list_role_sessions(role_name=user.name).sessions) == 1


def test_status_names_a_refused_role(user, capsys):
    user.rotate(role_arn=f"{ACCOUNT}:role/missing")
    assert main(["status", "--endpoints", str(user.file)]) == 1
    assert "the credentials are refused: can't assume" in "".join(capsys.readouterr())


def test_a_role_in_the_program_is_assumed_with_the_files_credentials(user, capsys):
    limit = policy(Action="kms:ListKeys", Resource="*")
    with SyncKeyClient.from_endpoints(user.file, credentials=AssumeRole(user.role(), policy=limit)) as client:
        assert f":assumed-role/{user.name}/" in client.sts.get_caller_identity().arn
    too_long = AssumeRole(f"{ACCOUNT}:role/{user.name}", duration_seconds=7_200)
    with pytest.raises(errors.CredentialsUnavailable, match="DurationSeconds"):
        SyncKeyClient.from_endpoints(user.file, credentials=too_long).connect()
    user.rotate(role_arn=too_long.role_arn)
    assert main(["env", "--endpoints", str(user.file)]) == 1  # It would print the user's own key.
    assert "needs an access key" in capsys.readouterr().err


def test_botocore_is_asked_again_after_a_rotation(user, region, tmp_path, monkeypatch):
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "WEB_IDENTITY_TOKEN_FILE"):
        monkeypatch.delenv(f"AWS_{name}", raising=False)
    (tmp_path / "print.py").write_text(
        f"import json; file = json.load(open({str(user.file)!r}))\n"
        "print(json.dumps(dict(Version=1, AccessKeyId=file['access_key_id'], "
        "SecretAccessKey=file['secret_access_key'], Expiration='2100-01-01T00:00:00Z')))"
    )
    (tmp_path / "config").write_text(f"[profile shop]\ncredential_process = {sys.executable} {tmp_path}/print.py\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "none"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_PROFILE", "shop")
    file = tmp_path / "exported.json"
    assert main(["endpoints", "export", str(file), "--botocore", "--endpoints", str(region.endpoints_file)]) == 0
    with SyncKeyClient.from_endpoints(file) as client:
        user.rotate()
        assert client.sts.get_caller_identity().arn == user.arn
    assert BotocoreChain()._resolve().renew_after == credentials.BOTOCORE_SECONDS_MAX
    with pytest.raises(errors.CredentialsUnavailable, match="other"):
        SyncKeyClient.from_endpoints(file, credentials=BotocoreChain("other")).connect()


def test_a_command_takes_the_token_from_the_variables_of_awss_sdks(pod, region, tmp_path, monkeypatch, capsys):
    assert main(["endpoints", "export", str(tmp_path / "e.json"), "--endpoints", str(region.endpoints_file)]) == 0
    monkeypatch.delenv("AWS_ROLE_ARN", raising=False)
    whoami = ["iam", "whoami", "--endpoints", str(tmp_path / "e.json")]
    assert main(whoami) == 1
    assert "no credentials" in capsys.readouterr().err
    monkeypatch.setenv("AWS_ROLE_ARN", API)
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(pod.with_name("token")))
    monkeypatch.setenv("AWS_ROLE_SESSION_NAME", "pod-7")
    assert main(whoami) == 0
    assert "assumed-role/api/pod-7" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("content", "result"),
    [
        (lambda: token(**{"https://aws.amazon.com/role_session_name": "named"}), "api/named"),
        (lambda: token(padding=["x" * 400] * 35), "assumed-role/api/"),
        (lambda: token(sub="stranger"), "AccessDenied"),
        (lambda: token(exp=1), "ExpiredToken"),
        (lambda: "-----BEGIN PRIVATE KEY-----\nhidden.hidden.hidden", "holds no JSON Web Token"),
        (lambda: "", "holds no JSON Web Token"),
    ],
)
def test_a_token_is_used_or_its_fault_is_named(pod, tmp_path, content, result):
    (tmp_path / "token").write_text(text := content())
    try:
        with SyncKeyClient.from_endpoints(pod, credentials=WebIdentity(API, tmp_path / "token")) as client:
            shown = client.sts.get_caller_identity().arn
    except errors.CredentialsUnavailable as error:
        shown = f"{error} {error.__cause__!r}"
    assert result in shown
    assert not text or text[-20:] not in shown


@pytest.mark.timeout(3_600)
@pytest.mark.nightly
def test_a_client_with_only_a_token_survives_expiries_a_new_token_and_a_killed_node(tmp_path, monkeypatch):
    """A full run waits for three sessions of 15 minutes to expire. Otherwise they are renewed early and revoked."""
    if not FULL:
        monkeypatch.setattr(credentials, "RENEWED_SHARE", 2 / 900)
    counts, sessions, in_use = Counter(), {}, {}

    async def load(client, key, number):
        while True:
            in_use[number] = client._region._pool.credentials.access_key_id
            try:
                if number:
                    blob = (await client.encrypt(key_id=key, plaintext=b"x")).ciphertext_blob
                    assert (await client.decrypt(ciphertext_blob=blob)).plaintext == b"x"
                    counts["reads"] += 2
                else:
                    await client.create_key()
                    counts["writes"] += 1
            except errors.KeyclusterError as error:
                counts[repr(error)] += 1
            await asyncio.sleep((0.1 if number else 0.5) if FULL else 0.01)

    async def until_one_expires(admin):
        """Waits for the oldest session that hasn't expired."""
        while True:
            listed = (await admin.list_role_sessions(role_name="api")).sessions
            sessions.update({each.access_key_id: each.expires for each in listed})
            oldest = min(sessions, key=sessions.get)
            if FULL and sessions[oldest] + 10 < time.time():
                return sessions.pop(oldest)
            # A session expires minutes after its renewal, when no call has it any more.
            if not FULL and len(sessions) > 2 and in_use and oldest not in in_use.values():
                await admin.revoke_role_sessions(access_key_id=oldest)
                return sessions.pop(oldest)
            await asyncio.sleep(5 if FULL else 0.1)

    async def run(region, pod):
        provider = WebIdentity(API, pod.with_name("token"), duration_seconds=900)
        async with (
            KeyClient.from_endpoints(region.endpoints_file, timeout=30) as admin,
            KeyClient.from_endpoints(pod, credentials=provider, timeout=30) as client,
        ):
            key = (await admin.create_key()).key_metadata.key_id
            tasks = [asyncio.create_task(load(client, key, number)) for number in range(9)]
            await until_one_expires(admin)
            # The new token has a new key, and the old one stops working.
            successor = TokenIssuer("ES256", key_id="key-2", number=1)
            await admin.register_issuer(url=URL, keys=key_set(ISSUER, successor))
            write(pod.with_name("token"), successor.token(successor.claims(ClusterTime(time.time_ns()))))
            await admin.register_issuer(url=URL, keys=key_set(successor))
            await until_one_expires(admin)
            await asyncio.to_thread(region.kill_node, client.statistics()[0].node)
            for _ in range(1 if FULL else 2):
                await until_one_expires(admin)
            assert not any(task.done() for task in tasks)
            for task in tasks:
                task.cancel()
            return sum([len(page.keys) async for page in admin.paginate(admin.list_keys, limit=1_000)])

    with dev_region(tmp_path / "region") as region:
        with SyncKeyClient.from_endpoints(region.endpoints_file) as admin:
            pod = prepare_pod(region, admin, tmp_path)
        keys = asyncio.run(run(region, pod))
    print(f"\n{dict(counts)}")
    assert counts.keys() == {"reads", "writes"}
    assert keys - counts["writes"] in (1, 2)  # The first key, and a write that was cancelled.
