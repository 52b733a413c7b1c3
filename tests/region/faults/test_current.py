"""Contract 2 on real processes: once a write has returned, every node either reflects it or rejects the request."""

import json
import signal
from collections import Counter
from pathlib import Path

import pytest
import trio

from keycluster import DataKeyCacheLimits, KeyClient, errors
from keycluster.client.key_client import RegionOperations
from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.types import AccountId
from tests.support.region.dev_region import DevRegion, dev_region, rounds
from tests.support.region.team import ENCRYPTS, POLICY, ROLE, SERVICE, USER, Change, Team, allowing, policy, try_encrypt

pytestmark = pytest.mark.product_timing

LEASE_S = 1.0
KEYS_PER_PAUSE = 10  # A pause outlasts a lease, so each one covers several rounds.
PAUSED_S = LEASE_S * 1.3  # Longer than any lease that the paused node held.
CHANGES = rounds(1000, 3)
"""Number of times that each permission is granted and revoked."""


async def disable_and_encrypt_everywhere(region: DevRegion, count: int) -> tuple[Counter[str], Counter[str]]:
    """Disables and enables a key `count` times, encrypting at every node after each. Returns the outcomes."""
    disabled, enabled = Counter[str](), Counter[str]()
    names = [node.id for node in region.nodes()]
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        key = (await client.create_key()).key_metadata.key_id
        for _ in range(count):
            await client.disable_key(key_id=key)
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(try_encrypt, client, name, key, disabled)
            await client.enable_key(key_id=key)
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(try_encrypt, client, name, key, enabled)
    return disabled, enabled


@pytest.mark.smoke
@pytest.mark.timeout(600)
async def test_a_disabled_key_works_nowhere(region: DevRegion) -> None:
    """After DisableKey returns no node encrypts, and after EnableKey returns every node does."""
    count = rounds(1000, 50)
    disabled, enabled = await disable_and_encrypt_everywhere(region, count)
    print(f"\n{count} rounds at 3 nodes: disabled {dict(disabled)}, enabled {dict(enabled)}")
    assert disabled == {"DisabledException": 3 * count}
    assert enabled == {"success": 3 * count}


@pytest.mark.nightly
@pytest.mark.timeout(600)
async def test_a_disabled_key_works_nowhere_with_learners(tmp_path: Path) -> None:
    """Learners serve under the same leases as voters."""
    count = rounds(1000, 50)
    with dev_region(tmp_path / "region", "--nodes", "4", "--learners", "1") as region:
        assert [node.role for node in region.nodes()] == ["voter", "voter", "voter", "learner"]
        disabled, enabled = await disable_and_encrypt_everywhere(region, count)
    print(f"\n{count} rounds at 3 voters and a learner: disabled {dict(disabled)}, enabled {dict(enabled)}")
    assert disabled == {"DisabledException": 4 * count}
    assert enabled == {"success": 4 * count}


@pytest.mark.timeout(3000)
async def test_a_node_paused_past_its_lease_serves_nothing_stale(region: DevRegion) -> None:
    """Keys are disabled while a follower is paused. It resumes after its lease expires, with calls waiting."""
    pauses = rounds(100, 4)
    woken, settled = Counter[str](), Counter[str]()
    async with KeyClient.from_endpoints(region.endpoints_file) as client:
        keys = [(await client.create_key()).key_metadata.key_id for _ in range(KEYS_PER_PAUSE)]
        for number in range(pauses):
            leader = (await client.node_status()).leader
            followers = [node for node in region.nodes() if node.id != leader]
            paused = followers[number % len(followers)]
            paused.signal(signal.SIGSTOP)
            try:
                for key in keys:
                    await client.at(str(leader)).disable_key(key_id=key)
                async with trio.open_nursery() as nursery:
                    for key in keys:
                        nursery.start_soon(try_encrypt, client, paused.id, key, woken)
                    await trio.sleep(PAUSED_S)  # The calls wait in the paused node's socket meanwhile.
                    paused.signal(signal.SIGCONT)
            finally:
                paused.signal(signal.SIGCONT)
            for node in region.nodes():
                for key in keys:
                    await try_encrypt(client, node.id, key, settled)
            for key in keys:
                await client.enable_key(key_id=key)
    print(
        f"\n{pauses} pauses of a follower, {KEYS_PER_PAUSE} keys each: on waking {dict(woken)}, later {dict(settled)}"
    )
    assert woken["success"] == settled["success"] == 0
    assert sum(woken.values()) == pauses * KEYS_PER_PAUSE


def check(what: str, given: Counter[str], ended: Counter[str], refusal: str) -> None:
    """Prints and checks the outcomes of the calls at all three nodes."""
    print(f"\n{CHANGES} rounds at 3 nodes, {what}: before {dict(given)}, after {dict(ended)}")
    assert given == {"success": 3 * CHANGES}
    assert ended == {refusal: 3 * CHANGES}


@pytest.mark.timeout(1200)
async def test_a_changed_key_policy_counts_everywhere(region: DevRegion) -> None:
    """After PutKeyPolicy returns, every node applies the new policy."""
    async with Team.of(region) as team:
        without = default_policy(AccountId(team.user_arn.split(":")[4]), "aws")
        to_user = allowing("kms:Encrypt", Principal={"AWS": team.user_arn})
        with_user = policy(*json.loads(without)["Statement"], to_user)
        given, ended = await team.give_and_end(
            team.user,
            give=lambda root: root.put_key_policy(key_id=team.key, policy=with_user),
            end=lambda root: root.put_key_policy(key_id=team.key, policy=without),
            count=CHANGES,
        )
    check("key policy changed", given, ended, "AccessDeniedException")


@pytest.mark.timeout(1200)
async def test_a_changed_user_policy_counts_everywhere(region: DevRegion) -> None:
    async with Team.of(region) as team:
        given, ended = await team.give_and_end(
            team.user,
            give=lambda root: root.iam.put_user_policy(user_name=USER, policy_name=POLICY, policy_document=ENCRYPTS),
            end=lambda root: root.iam.delete_user_policy(user_name=USER, policy_name=POLICY),
            count=CHANGES,
        )
    check("user's policy changed", given, ended, "AccessDeniedException")


@pytest.mark.timeout(1200)
async def test_a_changed_role_policy_counts_everywhere(region: DevRegion) -> None:
    async with Team.of(region) as team, team.session() as holder:
        given, ended = await team.give_and_end(
            holder,
            give=lambda root: root.iam.put_role_policy(role_name=ROLE, policy_name=POLICY, policy_document=ENCRYPTS),
            end=lambda root: root.iam.delete_role_policy(role_name=ROLE, policy_name=POLICY),
            count=CHANGES,
        )
    check("role's policy changed", given, ended, "AccessDeniedException")


@pytest.mark.timeout(1200)
async def test_a_revoked_grant_counts_nowhere(region: DevRegion) -> None:
    """After CreateGrant returns, every node honours the grant without its token. After RevokeGrant, none does."""
    async with Team.of(region) as team:
        grants: list[str] = []

        async def give(root: RegionOperations) -> None:
            made = await root.create_grant(key_id=team.key, grantee_principal=team.user_arn, operations=("Encrypt",))
            grants.append(made.grant_id)

        async def end(root: RegionOperations) -> None:
            await root.revoke_grant(key_id=team.key, grant_id=grants.pop())

        given, ended = await team.give_and_end(team.user, give=give, end=end, count=CHANGES)
    check("grant revoked", given, ended, "AccessDeniedException")


@pytest.mark.timeout(1200)
async def test_an_access_key_that_is_switched_off_works_nowhere(region: DevRegion) -> None:
    """Once reactivated it works at every node, even for a client that stayed open."""

    def switch(status: str) -> Change:
        return lambda root: root.iam.update_access_key(user_name=USER, access_key_id=team.access_key_id, status=status)

    async with Team.of(region) as team:
        await team.root.create_grant(key_id=team.key, grantee_principal=team.user_arn, operations=("Encrypt",))
        given, ended = await team.give_and_end(team.user, give=switch("Active"), end=switch("Inactive"), count=CHANGES)
    check("access key switched off", given, ended, "UnrecognizedClientException")


@pytest.mark.timeout(1200)
async def test_a_deleted_roles_credentials_work_nowhere(region: DevRegion) -> None:
    """They stay invalid after a new role is created with the same name and policy."""
    given, ended, anew = Counter[str](), Counter[str](), Counter[str]()
    async with Team.of(region) as team:
        for _ in range(CHANGES):
            await team.root.iam.put_role_policy(role_name=ROLE, policy_name=POLICY, policy_document=ENCRYPTS)
            async with team.session() as holder:
                await team.encrypt_everywhere(holder, given)
                await team.root.iam.delete_role_policy(role_name=ROLE, policy_name=POLICY)
                await team.root.iam.delete_role(role_name=ROLE)
                await team.encrypt_everywhere(holder, ended)
                await team.make_role()
                await team.root.iam.put_role_policy(role_name=ROLE, policy_name=POLICY, policy_document=ENCRYPTS)
                await team.encrypt_everywhere(holder, anew)
        await team.root.iam.delete_role_policy(role_name=ROLE, policy_name=POLICY)
    check("role deleted", given, ended, "UnrecognizedClientException")
    assert anew == ended


KEPT_S = 2.0


async def test_a_kept_data_key_ends_in_its_time(region: DevRegion) -> None:
    """A caching client may encrypt under a disabled key until its data key expires, but can't decrypt."""
    limits = DataKeyCacheLimits(seconds_max=KEPT_S)
    async with KeyClient.from_endpoints(region.endpoints_file, data_key_cache=limits) as client:
        key = (await client.create_key()).key_metadata.key_id
        begun = trio.current_time()
        texts = [await client.encrypt_text(b"%d" % number, key_id=key) for number in range(10)]
        kept_until = trio.current_time() + KEPT_S
        assert [await client.decrypt_text(text) for text in texts] == [b"%d" % number for number in range(10)]
        await client.disable_key(key_id=key)
        with pytest.raises(errors.DisabledException):
            await client.decrypt_text(texts[0])
        while True:
            asked = trio.current_time()
            try:
                await client.encrypt_text(b"late", key_id=key)
            except errors.DisabledException:
                break
            assert asked < kept_until
            await trio.sleep(0.05)
        assert trio.current_time() >= begun + KEPT_S


@pytest.mark.timeout(1200)
async def test_a_service_that_was_thrown_out_works_nowhere(region: DevRegion) -> None:
    """A service with access uses the account's AWS managed key at every node. Revoked credentials never work again."""
    given, ended, anew = Counter[str](), Counter[str](), Counter[str]()
    let_in, key = {"aws_service_name": f"{SERVICE}.amazonaws.com"}, f"alias/aws/{SERVICE}"
    async with Team.of(region) as team, team.service() as program:
        role = (await team.root.iam.create_service_linked_role(**let_in)).role
        for _ in range(CHANGES):
            async with team.session(role.arn, program) as holder:
                await team.encrypt_everywhere(holder, given, key=key)
                await team.root.iam.delete_service_linked_role(role_name=role.role_name)
                await team.encrypt_everywhere(holder, ended, key=key)
                await team.root.iam.create_service_linked_role(**let_in)
                await team.encrypt_everywhere(holder, anew, key=key)
        await team.root.iam.delete_service_linked_role(role_name=role.role_name)
    check("service thrown out", given, ended, "UnrecognizedClientException")
    assert anew == ended
