"""Requests of users and of roles' sessions, at a node: they are never taken for their account's root."""

from typing import Any

import boto3
import msgspec
import pytest
import trio
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

from keycluster.cluster.schema.iam.identities import IdentityRecord, RoleRecord, UserRecord, role_row, user_row
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import SECOND, ClusterTime
from keycluster.cluster.wire import iam, sts
from keycluster.cluster.wire.frames import Welcome
from keycluster.cluster.wire.operations import (
    CreateKeyRequest,
    DecryptRequest,
    DescribeKeyRequest,
    DisableKeyRequest,
    EncryptRequest,
    EncryptResponse,
    GenerateDataKeyRequest,
    GenerateRandomRequest,
    ListKeysRequest,
    ReEncryptRequest,
)
from keycluster.node.kms.serving.api.revoked_connections import RevokedConnectionCloser
from keycluster.node.kms.upkeep.identity.session_token import session_token
from tests.support.context_on_memory import ACCOUNT, NOW, REGION, ContextOnMemory
from tests.support.identity_machine import MAY_TAKE_ROLES, trust_policy, web_trust_policy
from tests.support.node.kms.serving.api.aws_clients import served
from tests.support.node.kms.serving.api.region import ServingRegion
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL, TokenIssuer

USER, ROLE = "AIDA" + "A" * 17, "AROA" + "A" * 17
IN_AN_HOUR = ClusterTime(NOW + 3600 * SECOND)


def region_of_a_user(**fields: Any) -> ServingRegion:
    """Its only access key is alice's, or that of a session."""
    region = ServingRegion()
    region.put(Table.USERS, user_row(ACCOUNT, "alice"), UserRecord(ACCOUNT, "alice", "/", USER, NOW))
    act_for(region, "alice", identity=USER, principal=f"arn:aws:iam::{ACCOUNT}:user/alice", **fields)
    return region


def region_of_a_session() -> ServingRegion:
    region = ServingRegion()
    role = RoleRecord(ACCOUNT, "backup", "/", ROLE, NOW, trust_policy({"AWS": ACCOUNT}), (), 3600)
    region.put(Table.ROLES, role_row(ACCOUNT, "backup"), role)
    act_for(
        region, "backup", identity=ROLE, principal=f"arn:aws:sts::{ACCOUNT}:assumed-role/backup/a", expires=IN_AN_HOUR
    )
    return region


def act_for(region: ServingRegion, name: str, *, identity: str, **fields: Any) -> None:
    region.put(Table.IDENTITIES, identity.encode(), IdentityRecord(ACCOUNT, name))
    region.change_access_key(identity=identity, **fields)


@pytest.mark.parametrize("make", [region_of_a_user, region_of_a_session])
async def test_nothing_is_allowed_without_policies(make: Any) -> None:
    """This covers operations on the account's keys, and operations without a key."""
    region = make()
    key_id = region.add_key().key_id
    region.add_alias("alias/orders", key_id)
    made: EncryptResponse = ContextOnMemory.ask(region, EncryptRequest(key_id=key_id, plaintext=b"secret"))
    blob = made.ciphertext_blob
    asked = (
        EncryptRequest(key_id=key_id, plaintext=b"x"),
        EncryptRequest(key_id="alias/orders", plaintext=b"x"),
        DecryptRequest(ciphertext_blob=blob),
        DecryptRequest(ciphertext_blob=blob, key_id=key_id),
        ReEncryptRequest(ciphertext_blob=blob, destination_key_id=key_id),
        GenerateDataKeyRequest(key_id=key_id, number_of_bytes=32),
        GenerateRandomRequest(number_of_bytes=32),
        DescribeKeyRequest(key_id=key_id),
        ListKeysRequest(),
        CreateKeyRequest(),
        DisableKeyRequest(key_id=key_id),
    )
    async with region.native() as client:
        for request in asked:
            failure = await client.fail(type(request).__name__.removesuffix("Request"), request)
            assert failure.code == "AccessDeniedException", request


async def test_session_ends_while_it_is_used() -> None:
    region = region_of_a_session()
    async with region.native() as client:
        assert (await client.fail("ListKeys", ListKeysRequest())).code == "AccessDeniedException"
        region.applied.time = IN_AN_HOUR
        assert (await client.fail("ListKeys", ListKeysRequest())).code == "ExpiredTokenException"
        assert (await client.fail("GenerateRandom", GenerateRandomRequest())).code == "ExpiredTokenException"
        region.applied.time = None
        assert (await client.fail("ListKeys", ListKeysRequest())).code == "KeyUnavailableException"


@pytest.mark.slow
async def test_sessions_go_with_their_role() -> None:
    """The next request fails, and their connections close shortly afterwards."""
    region = region_of_a_session()
    withdrawals = RevokedConnectionCloser(region.consensus, (region.native_server.connections,))
    async with region.native() as client:
        withdrawals.invalidate([(Table.IDENTITIES, ROLE.encode())])  # The role was created.
        assert (await client.fail("ListKeys", ListKeysRequest())).code == "AccessDeniedException"
        region.delete(Table.ROLES, role_row(ACCOUNT, "backup"))
        region.delete(Table.IDENTITIES, ROLE.encode())
        assert (await client.fail("ListKeys", ListKeysRequest())).code == "UnrecognizedClientException"
        withdrawals.invalidate([(Table.IDENTITIES, ROLE.encode())])
        with trio.fail_after(10):
            assert await client.is_closed()


async def test_an_account_makes_a_user_and_a_role() -> None:
    """The secrets that the native API returns work for a login."""
    region = ServingRegion()
    policy = {"UserName": "alice", "PolicyName": "roles", "PolicyDocument": MAY_TAKE_ROLES}
    async with region.native() as root:
        made = await root.ask_for("iam:CreateUser", {"UserName": "alice"}, iam.CreateUserResponse)
        assert made.user.arn == f"arn:aws:iam::{ACCOUNT}:user/alice"
        await root.ask_for("iam:PutUserPolicy", policy, iam.PutUserPolicyResponse)
        trusting = {"RoleName": "backup", "AssumeRolePolicyDocument": trust_policy({"AWS": made.user.arn})}
        role = (await root.ask_for("iam:CreateRole", trusting, iam.CreateRoleResponse)).role
        key = (await root.ask_for("iam:CreateAccessKey", {"UserName": "alice"}, iam.CreateAccessKeyResponse)).access_key
        listed = await root.ask_for("iam:ListAccessKeys", {"UserName": "alice"}, iam.ListAccessKeysResponse)
        assert [entry.access_key_id for entry in listed.access_key_metadata] == [key.access_key_id]
        found = (await root.ask_for("iam:GetRole", {"RoleName": "backup"}, iam.GetRoleResponse)).role
        assert found == msgspec.structs.replace(role, role_last_used=iam.RoleLastUsed())
        assert [user.user_name for user in (await root.ask_for("iam:ListUsers", {}, iam.ListUsersResponse)).users] == [
            "alice"
        ]
    asked = {"RoleArn": role.arn, "RoleSessionName": "nightly"}
    async with region.connect(region.native_server) as alice:
        welcome = await alice.log_in(access_key_id=key.access_key_id, secret=key.secret_access_key)
        assert isinstance(welcome, Welcome)
        session = await alice.ask_for("sts:AssumeRole", asked, sts.AssumeRoleResponse)
    assert session.assumed_role_user.assumed_role_id == f"{role.role_id}:nightly"
    given = session.credentials
    assert given.session_token == session_token(given.secret_access_key.encode())
    async with region.connect(region.native_server) as nightly:
        assert isinstance(
            await nightly.log_in(access_key_id=given.access_key_id, secret=given.secret_access_key), Welcome
        )
        caller = await nightly.ask_for("sts:GetCallerIdentity", {}, sts.GetCallerIdentityResponse)
        assert (caller.user_id, caller.arn) == (f"{role.role_id}:nightly", session.assumed_role_user.arn)
        assert (await nightly.fail("ListKeys", {})).code == "AccessDeniedException"


async def test_pod_takes_its_role() -> None:
    """boto3 needs nothing but a token from the pod's Kubernetes cluster."""
    region, issuer = ServingRegion(), TokenIssuer()
    region.put(Table.ISSUERS, URL.encode(), issuer.record)
    async with region.native() as root:
        pod = {"RoleName": "pod", "AssumeRolePolicyDocument": web_trust_policy()}
        role = (await root.ask_for("iam:CreateRole", pod, iam.CreateRoleResponse)).role
    good, altered = issuer.token(issuer.claims(NOW)), TokenIssuer(number=1).token(issuer.claims(NOW))

    def use(url: str) -> tuple[Any, Any]:
        unsigned = Config(signature_version=UNSIGNED, retries={"total_max_attempts": 1})
        client = boto3.client("sts", region_name=REGION, endpoint_url=url, config=unsigned)
        asked = {"RoleArn": role.arn, "RoleSessionName": "api-7", "DurationSeconds": 900}
        with pytest.raises(ClientError) as refusal:
            client.assume_role_with_web_identity(**asked, WebIdentityToken=altered)
        return client.assume_role_with_web_identity(**asked, WebIdentityToken=good), refusal.value.response["Error"]

    async with served(region) as url:
        answer, refusal = await trio.to_thread.run_sync(use, url)
    assert refusal["Code"] == "InvalidIdentityToken"
    assert (answer["SubjectFromWebIdentityToken"], answer["Audience"]) == (SUBJECT, AUDIENCE)
    [record] = [record for record in region.spool.records if record.operation == "sts:AssumeRoleWithWebIdentity"]
    assert record.event in region.state.tables[Table.CHANGES], "the change would be recorded twice"
    given = answer["Credentials"]
    async with region.connect(region.native_server) as client:
        assert isinstance(
            await client.log_in(access_key_id=given["AccessKeyId"], secret=given["SecretAccessKey"]), Welcome
        )
        caller = await client.ask_for("sts:GetCallerIdentity", {}, sts.GetCallerIdentityResponse)
        assert caller.arn == f"arn:aws:sts::{ACCOUNT}:assumed-role/pod/api-7"
