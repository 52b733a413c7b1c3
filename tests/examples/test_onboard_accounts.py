"""examples/onboard_accounts.py does the whole job once, however it is interrupted, and hands each account over."""

import itertools
import json
import runpy
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest

from keycluster import Credentials, SyncKeyClient, errors
from keycluster.client.blocking import BlockingMethods
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire.custody import OfficerSignature, QuorumOfficer
from tests.support.examples.pages import ROOT
from tests.support.identity_machine import trust_policy
from tests.support.officers import quorum_of, signatures
from tests.support.policy_region import allow, policy
from tests.support.region.callers import ACCOUNT
from tests.support.region.dev_region import dev_region, rounds
from tests.support.token_issuer import URL, TokenIssuer, key_set

SCRIPT = ROOT / "examples/onboard_accounts.py"
EXAMPLE = SimpleNamespace(**runpy.run_path(str(SCRIPT)))
ISSUER = TokenIssuer("ES256")
JOB_POLICY = policy(allow(["sts:AssumeRole", "kms:DescribeKey"]))
HEADER = "name,subject,keys_max\n"


def client_with(region, made):
    secret = Credentials(made.access_key_id, made.secret_access_key)
    return SyncKeyClient.from_endpoints(region.endpoints_file, credentials=secret)


def save(region, key, file):
    secret = {"access_key_id": key.access_key_id, "secret_access_key": key.secret_access_key}
    file.write_text(json.dumps(region.read() | secret))


@contextmanager
def platform_in(folder):
    with (
        dev_region(folder / "region", "--nodes", "1") as region,
        SyncKeyClient.from_endpoints(region.endpoints_file) as operator,
        client_with(region, operator.create_account(name="platform")) as root,
    ):
        operator.register_issuer(url=URL, keys=key_set(ISSUER))
        root.iam.create_user(user_name="job")
        root.iam.put_user_policy(user_name="job", policy_name="onboard", policy_document=JOB_POLICY)
        grantee = root.iam.create_user(user_name="storage").user.arn
        job, storage = (root.iam.create_access_key(user_name=name).access_key for name in ("job", "storage"))
        keys = {
            "accounts": operator.create_scoped_access_key(account=ACCOUNT, scope="accounts", accounts_max=1_000),
            "quotas": operator.create_scoped_access_key(account=ACCOUNT, scope="daily"),
            "job": job,
        }
        arguments = [str(folder / "customers.csv"), "--issuer", URL, "--grantee", grantee]
        for name, key in keys.items():
            save(region, key, folder / f"{name}.json")
            arguments += [f"--{name}", str(folder / f"{name}.json")]
        with client_with(region, storage) as application, client_with(region, job) as job_client:
            yield SimpleNamespace(
                region=region,
                operator=operator,
                root=root,
                application=application,
                job=job_client,
                file=folder / "customers.csv",
                arguments=arguments,
            )


@pytest.fixture(scope="module")
def platform(tmp_path_factory):
    with platform_in(tmp_path_factory.mktemp("platform")) as found:
        yield found


def rows(*names):
    header = HEADER.replace("\n", ",calls_per_second\n")
    return header + "".join(f"{name},admin@{name}.example,7,500\n" for name in names)


def check_complete(platform, line):
    """The customer's administrator finds one of everything, the platform can use the key, and the job is locked out."""
    name, role, key, _ = line.split()
    token = ISSUER.token(ISSUER.claims(int(time.time()) * SECOND, sub=f"admin@{name}.example"))
    session = platform.operator.sts.assume_role_with_web_identity(
        role_arn=role, role_session_name="admin", web_identity_token=token
    )
    with client_with(platform.region, session.credentials) as admin:
        assert [one.key_arn for one in admin.list_keys().keys] == [key]
        assert [one.alias_name for one in admin.list_aliases(key_id=key).aliases] == ["alias/data"]
        assert len(admin.list_grants(key_id=key).grants) == 1
    quota = platform.operator.describe_account(account=name)
    assert (quota.keys_max, quota.calls_per_second) == (7, 500)
    assert platform.application.decrypt_text(platform.application.encrypt_text(b"x", key_id=key)) == b"x"
    with pytest.raises(errors.AccessDeniedException):
        platform.job.sts.assume_role(role_arn=role, role_session_name="again")


class Stopped(BaseException):
    pass


def test_a_second_run_completes_one_that_stopped_after_any_call(platform, monkeypatch, capsys):
    run, calls_left = BlockingMethods._run, 0

    def run_and_stop(*arguments):
        nonlocal calls_left
        response = run(*arguments)
        calls_left -= 1
        if not calls_left:
            raise Stopped
        return response

    for calls in itertools.count(1):
        platform.file.write_text(rows(f"stopped-{calls}"))
        calls_left = calls
        with monkeypatch.context() as patched, suppress(Stopped):
            patched.setattr(BlockingMethods, "_run", run_and_stop)
            EXAMPLE.main(platform.arguments)
        if calls_left:
            break
        assert EXAMPLE.main(platform.arguments) == 0
        check_complete(platform, capsys.readouterr().out)
    assert calls > 10


def test_a_later_run_leaves_a_complete_account_alone(platform, capsys):
    platform.file.write_text(rows("complete"))
    assert EXAMPLE.main(platform.arguments) == 0
    first = capsys.readouterr().out
    account = platform.operator.describe_account(account="complete").account
    platform.operator.set_account_quota(account=account, keys_max=3)
    assert EXAMPLE.main(platform.arguments) == 0
    assert capsys.readouterr().out == first.replace("onboarded", "exists")
    assert platform.operator.describe_account(account=account).keys_max == 3


def test_a_failed_row_is_reported_and_the_others_are_onboarded(platform, capsys):
    platform.file.write_text(rows("platform", "after-a-failure"))
    assert EXAMPLE.main(platform.arguments) == 1
    printed = capsys.readouterr()
    assert printed.err.startswith("platform: ")
    check_complete(platform, printed.out)


def test_the_job_may_run_as_a_role_with_a_new_session_each_time(platform, tmp_path, capsys):
    root, job = platform.root, platform.job.sts.get_caller_identity().arn
    role = root.iam.create_role(role_name="job", assume_role_policy_document=trust_policy({"AWS": job})).role.arn
    root.iam.put_role_policy(role_name="job", policy_name="onboard", policy_document=JOB_POLICY)
    platform.file.write_text(rows("by-a-role"))
    for name in ("first", "second"):
        session = platform.job.sts.assume_role(role_arn=role, role_session_name=name)
        save(platform.region, session.credentials, tmp_path / name)
        assert EXAMPLE.main([*platform.arguments, "--job", str(tmp_path / name)]) == 0
        check_complete(platform, capsys.readouterr().out)


def approved(client, call):
    """Makes a call that must need approval, and repeats it with two officers' signatures."""
    with pytest.raises(errors.ApprovalRequiredException) as required:
        call()
    request_id = required.value.approval_request_id
    signed = signatures(client.get_approval_request(approval_request_id=request_id).request, "ab")
    approvals = [OfficerSignature(public_key=key, signature=one) for key, one in signed]
    client.submit_approvals(approval_request_id=request_id, signatures=approvals)
    return call()


@pytest.mark.timeout(rounds(900, 200))
def test_a_killed_run_is_completed_and_a_quorum_approves_nothing(tmp_path):
    names = [f"customer-{number}" for number in range(rounds(1_000, 40))]
    with platform_in(tmp_path) as platform:
        officers = [QuorumOfficer(name=one.name, public_key=one.public_key) for one in quorum_of().officers]
        approved(platform.operator, lambda: platform.operator.set_quorum(threshold=2, officers=officers))
        platform.file.write_text(rows(*names))
        command = [sys.executable, SCRIPT, *platform.arguments]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as first:
            first.stdout.readline()
            first.kill()
        assert first.returncode == -signal.SIGKILL
        second = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
        assert second.returncode == 0, second.stderr[:1_000]
        lines = second.stdout.splitlines()
        assert [line.split()[0] for line in lines] == names
        assert {line.split()[-1] for line in lines} == {"exists", "onboarded"}
        for line in lines[:40]:
            check_complete(platform, line)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (
            '\r\n Name , Subject ,keys_max,,\r\n acme , "a, b" , 7 ,,\r\n,,,,\r\n\r\nglobex,é\xa0,,,\r\n',
            "utf-8-sig",
        ),
        ("name;subject;keys_max\r\nacme;a, b;7\r\n;;\r\nglobex;é;\r\n", "utf-8-sig"),
        ('name,subject,keys_max\r\nacme,"a, b",7\r\nglobex,é', "utf-16"),
    ],
)
def test_a_spreadsheets_file_equals_a_clean_one(tmp_path, text, encoding):
    (tmp_path / "clean.csv").write_text(f'{HEADER}acme,"a, b",7\nglobex,é,\n')
    (tmp_path / "saved.csv").write_bytes(text.encode(encoding))
    clean = EXAMPLE.read_customers(tmp_path / "clean.csv")
    assert EXAMPLE.read_customers(tmp_path / "saved.csv") == clean
    assert len(clean) == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "line 1 must name the columns"),
        ("name,subject,keys\ngood,a,1\n", "line 1 must name the columns"),
        (f"{HEADER}good,a,1\n\nAcme Ltd,b,1\n", "line 4: name must be"),
        (f"{HEADER}good,a,1\n1234-5678,b,1\n", "line 3: name must be"),
        (f"{HEADER}good,a,1\nacme\n", "line 3: subject must be"),
        (f"{HEADER}good,a,1\nacme,*,1\n", "line 3: subject must be"),
        (f"{HEADER}good,a,1\nacme,b,ten\n", "line 3: keys_max must be"),
        (f"{HEADER}good,a,1\nacme,b,1,000\n", "line 3 has more cells"),
        (f"{HEADER}good,a,1\ngood,b,1\n", "line 3 repeats the name good"),
        (f"{HEADER}good,a,1\nacme,é,1\n", "line 3: subject must be"),
    ],
)
def test_a_bad_line_is_named_before_anything_is_created(platform, capsys, text, message):
    platform.file.write_text(text, "cp1252")
    assert EXAMPLE.main(platform.arguments) == 2
    assert message in capsys.readouterr().err
    assert not platform.operator.list_accounts(name="good").accounts


def test_a_grantee_in_another_account_is_refused_before_anything_is_created(platform, capsys):
    platform.file.write_text(rows("good"))
    assert EXAMPLE.main([*platform.arguments, "--grantee", "arn:aws:iam::999999999999:root"]) == 2
    assert "--grantee must be" in capsys.readouterr().err
    assert not platform.operator.list_accounts(name="good").accounts


def test_quotas_without_the_scope_daily_are_refused_before_anything_is_created(platform, capsys):
    platform.file.write_text(rows("good"))
    place = platform.arguments.index("--quotas")
    assert EXAMPLE.main(platform.arguments[:place] + platform.arguments[place + 2 :]) == 2
    assert "give --quotas" in capsys.readouterr().err
    assert not platform.operator.list_accounts(name="good").accounts
