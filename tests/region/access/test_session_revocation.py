"""Revoked sessions on three real nodes: no node accepts them once the call has returned, on open connections too."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from botocore.exceptions import ClientError

from keycluster import Credentials, KeyClient, errors, read_endpoints
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow
from tests.support.region.callers import ACCOUNT, ROOT, Callers
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.region.shell import Shell


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    with dev_region(tmp_path_factory.mktemp("region") / "region", "--nodes", "3") as running:
        yield running


def assume(by, role: str):
    given = by.boto3("sts").assume_role(RoleArn=role, RoleSessionName="test")["Credentials"]
    secret, token = given["SecretAccessKey"], given["SessionToken"]
    return replace(by, access_key_id=given["AccessKeyId"], secret_access_key=secret, session_token=token)


def test_deactivating_a_key_ends_its_chain_at_every_node_for_good(region: DevRegion) -> None:
    callers = Callers(region)
    user, iam = callers.user("thief", allow("sts:AssumeRole")), callers.root.boto3("iam")
    role = callers.make_role("loot", trust_policy({"AWS": ROOT}), allow("sts:AssumeRole"))
    chained = assume(assume(user, role), role)
    at_nodes = [replace(chained, endpoint=node.aws).boto3("sts") for node in region.nodes()]
    credentials = Credentials(chained.access_key_id, chained.secret_access_key)

    async def main() -> None:
        async with KeyClient(replace(read_endpoints(region.endpoints_file), credentials=credentials)) as client:
            native = [client.at(node.id).sts for node in region.nodes()]
            for sts, connection in zip(at_nodes, native, strict=True):
                assert sts.get_caller_identity()["Arn"] == (await connection.get_caller_identity()).arn
            for status in ("Inactive", "Active"):
                iam.update_access_key(UserName="thief", AccessKeyId=user.access_key_id, Status=status)
                for sts, connection in zip(at_nodes, native, strict=True):
                    with pytest.raises(ClientError, match="InvalidClientTokenId"):
                        sts.get_caller_identity()
                    with pytest.raises(errors.UnrecognizedClientException):
                        await connection.get_caller_identity()

    trio.run(main)
    assert assume(user, role).boto3("sts").get_caller_identity()["Account"] == ACCOUNT


def test_sessions_are_listed_and_revoked_at_the_command_line(
    region: DevRegion, tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEYCLUSTER_ENDPOINTS", str(region.endpoints_file))
    shell = Shell(capfd)
    pilot, one, two = (tmp_path / f"{name}.json" for name in ("pilot", "one", "two"))
    shell.says("iam", "user", "create", "pilot")
    shell.says("iam", "access-key", "create", "--user", "pilot", "--save", pilot)
    shell.says("iam", "role", "create", "crew", "--trusts", "user/pilot")
    for file in (one, two):
        shell.says("iam", "assume-role", "crew", "--endpoints", pilot, "--session", file.stem, "--save", file)
    key, first, second = (json.loads(file.read_text())["access_key_id"] for file in (pilot, one, two))
    rows = [line.split()[:4] for line in shell.says("iam", "session", "list", "--role", "role/crew").splitlines()[1:]]
    user = f"arn:aws:iam::{ACCOUNT}:user/pilot"
    assert rows == [[first, "crew/one", user, key], [second, "crew/two", user, key]]
    assert "iam:ListRoleSessions" in shell.fails("iam", "session", "list", "--endpoints", pilot)
    assert "iam:RevokeRoleSessions" in shell.fails("iam", "session", "revoke", second, "--endpoints", one)
    shell.says("iam", "session", "revoke", first)
    assert "UnrecognizedClientException" in shell.fails("iam", "whoami", "--endpoints", one)
    assert "has no session" in shell.fails("iam", "session", "revoke", first)
    listed = [
        session["AccessKeyId"] for session in json.loads(shell.says("iam", "session", "list", "--json"))["Sessions"]
    ]
    assert (first in listed, second in listed) == (False, True)
    shell.says("iam", "session", "revoke", "--role", "crew")
    assert "UnrecognizedClientException" in shell.fails("iam", "whoami", "--endpoints", two)
    assert second not in shell.says("iam", "session", "list")
    assert "cannot be found" in shell.fails("iam", "session", "list", "--role", "crow")
