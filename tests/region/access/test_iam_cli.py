"""`keycluster iam` and `grant` against a real region: everyday commands, their output and their errors."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import pytest

from keycluster.cli.main import main
from keycluster.cluster.types import ClusterTime
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.region.shell import Shell
from tests.support.token_issuer import URL, TokenIssuer, key_set

ACCOUNT = "123456789012"
ROLE = f"arn:aws:iam::{ACCOUNT}:role"


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "1") as running:
        yield running


@pytest.fixture
def shell(region: DevRegion, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Shell:
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
    return Shell(capfd)


def sts_with(variables: dict[str, str]) -> Any:
    """Returns a boto3 STS client configured from these environment variables."""
    return boto3.client(
        "sts",
        region_name=variables["AWS_REGION"],
        endpoint_url=variables["AWS_ENDPOINT_URL"],
        aws_access_key_id=variables["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=variables["AWS_SECRET_ACCESS_KEY"],
        aws_session_token=variables.get("AWS_SESSION_TOKEN"),
    )


def variables_in(file: Path) -> dict[str, str]:
    return dict(line.split("=", 1) for line in file.read_text().splitlines())


def test_a_users_life(shell: Shell, tmp_path: Path) -> None:
    """A user is created, given a policy and a working access key, updated without a gap, and deleted."""
    key, old, new = shell.says("key", "create"), tmp_path / "old.json", tmp_path / "new.json"
    arn = shell.says("iam", "user", "create", "clerk", "--path", "/office/")
    assert arn == f"arn:aws:iam::{ACCOUNT}:user/office/clerk"
    shell.says("iam", "access-key", "create", "--user", "clerk", "--save", old)
    assert old.stat().st_mode & 0o777 == 0o600
    assert shell.says("iam", "whoami", "--endpoints", old) == arn
    assert "no identity-based policy allows" in shell.fails("key", "describe", key, "--endpoints", old)
    shell.says("iam", "policy", "put", "look", "--user", "clerk", "--allow", "kms:DescribeKey", "--on", key)
    assert key in shell.says("key", "describe", key, "--brief", "--endpoints", old)
    shell.says("iam", "access-key", "create", "--user", "clerk", "--save", new)
    assert "AccessKeysPerUser" in shell.fails("iam", "access-key", "create", "--user", "clerk")
    old_id, new_id = (json.loads(file.read_text())["access_key_id"] for file in (old, new))
    shell.says("iam", "access-key", "deactivate", old_id, "--user", "clerk")
    assert "UnrecognizedClientException" in shell.fails("iam", "whoami", "--endpoints", old)
    shell.says("iam", "access-key", "activate", old_id, "--user", "clerk")
    shell.says("iam", "access-key", "delete", old_id, "--user", "clerk")
    shown = shell.says("iam", "user", "describe", "clerk")
    assert new_id in shown
    assert old_id not in shown
    assert "look" in shown
    assert "user/office/clerk  active" in shell.says("access-key", "list")
    assert "must delete access keys first" in shell.fails("iam", "user", "delete", "clerk")
    shell.says("iam", "user", "delete", "clerk", "--all")
    assert "clerk" not in shell.says("iam", "user", "list")
    assert "UnrecognizedClientException" in shell.fails("iam", "whoami", "--endpoints", new)


def test_a_role_is_taken(shell: Shell, tmp_path: Path) -> None:
    """A trusted user gets one file for our commands and one for AWS's tools. Both work until the role is deleted."""
    pilot, session, variables = tmp_path / "pilot.json", tmp_path / "session.json", tmp_path / "session.env"
    shell.says("iam", "user", "create", "pilot")
    shell.says("iam", "access-key", "create", "--user", "pilot", "--save", pilot)
    assert shell.says("iam", "role", "create", "crew", "--trusts", "user/pilot", "--hours", "2") == f"{ROLE}/crew"
    shell.says("iam", "policy", "put", "all", "--role", "crew", "--allow", "kms:*", "--on", "*")
    take = ("iam", "assume-role", "crew", "--endpoints", pilot, "--session", "flight-7")
    assert "good until" in shell.says(*take, "--save", session)
    assert shell.says("iam", "whoami", "--endpoints", session).endswith("assumed-role/crew/flight-7")
    assert shell.says("key", "create", "--endpoints", session)
    shell.says(*take, "--save-env", variables)
    assert sts_with(variables_in(variables)).get_caller_identity()["Arn"].endswith("crew/flight-7")
    assert "MaxSessionDuration" in shell.fails(*take, "--minutes", "180")
    assert "root accounts" in shell.fails("iam", "assume-role", "crew")
    shell.says("iam", "role", "trust", "crew", "--trusts", "root")
    assert "not authorized to perform: sts:AssumeRole" in shell.fails(*take)
    assert "root" in shell.says("iam", "role", "describe", "crew")
    shell.says("iam", "role", "delete", "crew", "--all")
    assert "UnrecognizedClientException" in shell.fails("iam", "whoami", "--endpoints", session)


def test_issuers_and_whom_their_tokens_let_in(shell: Shell, tmp_path: Path) -> None:
    """Only the trusted subject's token can assume the role, and only while the issuer is registered."""
    issuer, keys = TokenIssuer("RS256"), tmp_path / "keys.json"
    keys.write_bytes(key_set(issuer))
    assert "key-1" in shell.says("iam", "issuer", "register", URL, "--jwks", keys)
    assert URL in shell.says("iam", "issuer", "list")
    shell.says("iam", "role", "create", "api", "--issuer", URL, "--subject", "system:serviceaccount:payments:*")
    shell.says("access-key", "create", "--account", ACCOUNT, "--save-env", tmp_path / "root.env")
    sts = sts_with(variables_in(tmp_path / "root.env"))

    def take(subject: str) -> str:
        token = issuer.token(issuer.claims(ClusterTime(time.time_ns()), sub=subject))
        try:
            taken = sts.assume_role_with_web_identity(
                RoleArn=f"{ROLE}/api", RoleSessionName="cart", WebIdentityToken=token
            )
        except sts.exceptions.ClientError as refused:
            return str(refused.response["Error"]["Code"])
        return str(taken["AssumedRoleUser"]["Arn"])

    assert take("system:serviceaccount:payments:api").endswith("assumed-role/api/cart")
    assert take("system:serviceaccount:other:api") == "AccessDenied"
    (tmp_path / "token").write_text(issuer.token(issuer.claims(ClusterTime(time.time_ns()))) + "\n")
    simulate = ("iam", "simulate", f"token:{tmp_path / 'token'}", "sts:AssumeRoleWithWebIdentity", "role/api")
    assert "statement 1 of the role's trust policy" in shell.says(*simulate)
    shell.says("iam", "issuer", "deregister", URL)
    assert take("system:serviceaccount:payments:api") == "InvalidIdentityToken"


def test_grants_and_key_policies(shell: Shell, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """A grant is created and revoked, and a policy is set from a file."""
    policy, key = tmp_path / "policy.json", shell.says("key", "create")
    shell.says("iam", "user", "create", "guest")
    grant = shell.says("grant", "create", key, "user/guest", "--allow", "Encrypt,Decrypt", "--context", "room=7")
    assert "with room=7" in shell.says("grant", "list", key)
    simulate = ("iam", "simulate", "user/guest", "kms:Encrypt", key, "--context", "room=7")
    assert grant in shell.says(*simulate)
    shell.says("grant", "revoke", key, grant)
    assert main([*simulate]) == 1
    assert "missing in a policy of user guest" in capfd.readouterr().out
    root = {"AWS": f"arn:aws:iam::{ACCOUNT}:root"}
    guest = {"AWS": f"arn:aws:iam::{ACCOUNT}:user/guest"}
    statements = [
        {"Effect": "Allow", "Principal": root, "Action": "kms:*", "Resource": "*"},
        {"Sid": "Guests", "Effect": "Allow", "Principal": guest, "Action": "kms:Encrypt", "Resource": "*"},
    ]
    policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": statements}), encoding="utf-16")
    shell.says("key", "put-policy", key, policy)
    assert "Guests" in shell.says("key", "policy", key)
    assert "statement 2 (Guests) of the key policy" in shell.says(*simulate)
    assert shell.says("key", "create", "--policy", policy)


def test_mistakes_are_told_in_a_line(shell: Shell, tmp_path: Path) -> None:
    """They are reported before anything is created or changed."""
    broken, there = tmp_path / "broken.json", tmp_path / "there.json"
    broken.write_text('{"Version": "2012-10-17",\n "Statement": ]}')
    there.write_text("{}")
    shell.says("iam", "user", "create", "fool")
    put = ("iam", "policy", "put", "p", "--user", "fool")
    assert "line 2" in shell.fails(*put, "--document", broken)
    assert "Syntax errors in policy" in shell.fails(*put, "--document", there)
    assert "go together" in shell.fails(*put, "--allow", "kms:Encrypt")
    assert "prefaced by a vendor" in shell.fails(*put, "--allow", "Encrypt", "--on", "*")
    assert "is not found" in shell.fails(*put, "--allow", "kms:Encrypt", "--on", "alias/nothing")
    assert "cannot be found" in shell.fails("iam", "policy", "show", "p", "--user", "nobody")
    assert "exists" in shell.fails("iam", "access-key", "create", "--user", "fool", "--save", there)
    assert shell.says("iam", "access-key", "list", "--user", "fool").splitlines()[1:] == []
    assert "go together" in shell.fails("iam", "role", "create", "r", "--issuer", URL)
    assert "neither a JSON Web Key Set nor PEM" in shell.fails("iam", "issuer", "register", URL, "--jwks", there)
    assert "KEY=VALUE" in shell.fails("grant", "create", "k", "user/fool", "--allow", "Encrypt", "--context", "x")
