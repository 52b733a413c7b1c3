"""Role sessions at a node: listing, cached credentials, open connections, and identity tokens that no role trusts."""

import pytest
import trio

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.roles import DeleteRole
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.iam.session_rows import BATCH
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.cluster.wire import access, iam, sts
from keycluster.cluster.wire.errors import KMSInternalException, ValidationException
from keycluster.node.kms.serving.api.revoked_connections import RevokedConnectionCloser
from keycluster.node.kms.upkeep.maintenance import Maintenance
from tests.support.applying_context import ApplyingContext
from tests.support.context_on_memory import ACCOUNT, NOW
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.node.kms.serving.api.aws_clients import served
from tests.support.node.kms.serving.api.boto_clients import refusal, stranger
from tests.support.node.kms.serving.api.region import ServingRegion
from tests.support.session_machine import SessionMachine
from tests.support.token_issuer import URL, TokenIssuer


def listed(region: ApplyingContext, *, caller=None, **members) -> list[str]:
    found, marker = [], None
    while True:
        request = access.ListRoleSessionsRequest(marker=marker, **members)
        page = region.read("ListRoleSessions", request, caller=caller)
        found += [session.access_key_id for session in page.sessions]
        if (marker := page.next_marker) is None:
            return sorted(found)


def test_list_has_the_live_sessions_of_the_account_or_role() -> None:
    machine = SessionMachine()
    live = {role: [machine.assume(role, machine.alice, seconds=3600).access_key_id for _ in range(3)] for role in "abc"}
    machine.assume("a", machine.alice, seconds=900)
    machine.pass_time(900)
    machine.ok(DeleteRole("c"))
    region = ApplyingContext(machine)
    assert listed(region) == listed(region, limit=2) == sorted(live["a"] + live["b"])
    assert listed(region, role_name="b", limit=1) == sorted(live["b"])
    assert listed(region, caller=machine.other) == []


def test_list_finds_one_live_session_by_its_id() -> None:
    machine = SessionMachine()
    live, expired = (machine.assume("a", machine.alice, seconds=seconds).access_key_id for seconds in (3600, 900))
    machine.pass_time(900)
    region = ApplyingContext(machine)
    assert listed(region, access_key_id=live) == [live]
    assert listed(region, access_key_id=expired) == listed(region, access_key_id=machine.alice.access_key_id) == []
    assert listed(region, access_key_id=live, caller=machine.other) == []
    with pytest.raises(ValidationException):
        listed(region, access_key_id=live, role_name="b")


async def test_leader_indexes_old_sessions_and_deletes_revoked_ones_in_one_round() -> None:
    machine = SessionMachine(version=2)
    old = [machine.assume("a", machine.alice).access_key_id for _ in range(3 * BATCH)]
    machine.apply_payload(encode_version(OLDEST_SERVED), EntryKind.VERSION)
    region = ApplyingContext(machine)
    with pytest.raises(KMSInternalException, match="still indexing"):
        listed(region)
    context = region.context
    leader = Maintenance(
        node=context.node, consensus=region.consensus, keyring=context.keyring, entropy=context.entropy
    )
    await leader.look()
    assert listed(region) == sorted(old)
    machine.ok(DeleteRole("a"))
    await leader.look()
    assert machine.stored == 0


@pytest.mark.slow
async def test_revoked_session_loses_its_connection_while_its_row_is_still_there() -> None:
    region = ServingRegion()
    connections = region.native_server.connections
    async with region.native() as root, region.connect(region.native_server) as session:
        user = (await root.ask_for("iam:CreateUser", {"UserName": "alice"}, iam.CreateUserResponse)).user
        trusting = {"RoleName": "backup", "AssumeRolePolicyDocument": trust_policy({"AWS": user.arn})}
        role = (await root.ask_for("iam:CreateRole", trusting, iam.CreateRoleResponse)).role
        key = (await root.ask_for("iam:CreateAccessKey", {"UserName": "alice"}, iam.CreateAccessKeyResponse)).access_key
        async with region.connect(region.native_server) as alice:
            await alice.log_in(access_key_id=key.access_key_id, secret=key.secret_access_key)
            asked = {"RoleArn": role.arn, "RoleSessionName": "nightly"}
            given = (await alice.ask_for("sts:AssumeRole", asked, sts.AssumeRoleResponse)).credentials
        await session.log_in(access_key_id=given.access_key_id, secret=given.secret_access_key)
        assert (await session.fail("ListKeys", {})).code == "AccessDeniedException"
        await root.ask_for("RevokeRoleSessions", {"RoleName": "backup"}, access.RevokeRoleSessionsResponse)
        touched = list(region.state.touched)
        assert region.state.get(Table.ACCESS_KEYS, given.access_key_id.encode()) is not None
        assert (await session.fail("ListKeys", {})).code == "UnrecognizedClientException"
        RevokedConnectionCloser(region.consensus, (connections,)).invalidate(touched)
        assert given.access_key_id not in connections.access_keys
        with trio.fail_after(10):
            assert await session.is_closed()
    assert "RevokeRoleSessions" in [record.operation for record in region.spool.records]


@pytest.mark.parametrize("account", [ACCOUNT, "", f"{ACCOUNT}, operators"])
@pytest.mark.parametrize("name", ["pod", "missing"])
async def test_untrusted_token_never_reaches_the_log(account: str, name: str) -> None:
    """Otherwise it would delay the commands of the account that it names."""
    region, issuer = ServingRegion(), TokenIssuer()
    region.put(Table.ISSUERS, URL.encode(), issuer.record)
    pod = iam.CreateRoleRequest(role_name="pod", assume_role_policy_document=web_trust_policy("another subject"))
    assert (await region.perform("iam:CreateRole", pod)).error is None
    region.applied.proposed.clear()
    request = sts.AssumeRoleWithWebIdentityRequest(
        role_arn=f"arn:aws:iam::{account}:role/{name}",
        role_session_name="s1",
        web_identity_token=issuer.token(issuer.claims(NOW)),
    )
    assert (await region.perform("sts:AssumeRoleWithWebIdentity", request)).error.code == "AccessDeniedException"
    region.applied.serving = False  # Its state may be old, so another node has to decide.
    assert (await region.perform("sts:AssumeRoleWithWebIdentity", request)).error.retryable
    assert region.applied.proposed == []


async def test_owner_of_the_role_gets_a_record_of_the_untrusted_token() -> None:
    region, issuer = ServingRegion(), TokenIssuer()
    region.put(Table.ISSUERS, URL.encode(), issuer.record)
    pod = iam.CreateRoleRequest(role_name="pod", assume_role_policy_document=web_trust_policy("another subject"))
    role = (await region.perform("iam:CreateRole", pod)).response.role
    asked = {"RoleArn": role.arn, "RoleSessionName": "s1", "WebIdentityToken": issuer.token(issuer.claims(NOW))}
    async with served(region) as url:
        found = await trio.to_thread.run_sync(lambda: refusal(stranger(url).assume_role_with_web_identity, **asked))
    assert found == ("AccessDenied", 403)
    assert [(one.account, one.operation) for one in region.spool.records] == [
        (ACCOUNT, "sts:AssumeRoleWithWebIdentity")
    ]
