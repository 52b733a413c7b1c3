"""A release's sessions, managed policies, links, seals and HSM backup open in every later version."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from keycluster import KeyClient, errors
from keycluster.cluster.versions import KNOWN
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, count_usage
from tests.support.stored.access import (
    ACCOUNT,
    SESSIONS,
    USERS,
    Access,
    access_of,
    acting_as,
    check_replicated_keys,
    check_rights,
)
from tests.support.stored.features import MESSAGE, TIMEOUT_S, check_stored_application_key
from tests.support.stored.stored_region import (
    ARCHIVES,
    CUSTODY,
    KEYCLUSTER,
    LINKED,
    SHARES,
    TIME,
    TRAIL,
    StoredRegion,
    runnable,
)
from tests.support.trail.reading.delivered import Heard
from tests.support.waiting import until

WITH_ACCESS = [name for name in ARCHIVES if not name.endswith(("0.1.0", "0.2.0"))]
assert WITH_ACCESS, "archives that are lost would be tests that are skipped"
ROLE = f"arn:aws:iam::{ACCOUNT}:role/{{}}".format


@pytest.fixture(params=WITH_ACCESS)
def region(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoredRegion]:
    with runnable(ARCHIVES[request.param], tmp_path) as unpacked:
        yield unpacked


@pytest.fixture
def linked(region: StoredRegion) -> Iterator[StoredRegion]:
    other = StoredRegion(region.folder / LINKED)
    yield other
    other.end()


async def resume(access: Access, *regions: StoredRegion) -> None:
    """Starts the regions while their sessions are valid, and waits for the newest region version."""
    now = regions[0].packed_at if (regions[0].folder / TIME).exists() else access.time + 120
    for region in regions:
        region.set_clock(now)
        region.start()
    for region in regions:
        await region.serve()
        with trio.fail_after(TIMEOUT_S):
            async with KeyClient(region.endpoints()) as operator:
                while (await operator.node_status()).version != KNOWN.newest:  # noqa: ASYNC110 (another process)
                    await trio.sleep(0.1)


@pytest.mark.nightly
async def test_users_and_sessions_keep_exactly_their_permissions(region: StoredRegion) -> None:
    access, endpoints = access_of(region), region.endpoints()
    await resume(access, region)
    for name in region.names:
        await check_rights(region.endpoints(name), access, USERS | SESSIONS)
    with pytest.raises(errors.UnrecognizedClientException):
        await check_rights(endpoints, access, {"revoked": set()})
    async with acting_as(endpoints, access.callers["robert"]) as renamed:
        await renamed.sts.assume_role(role_arn=ROLE("trusting"), role_session_name="later")
    async with acting_as(endpoints, access.callers["bob"]) as namesake:
        with pytest.raises(errors.AccessDeniedException):
            await namesake.sts.assume_role(role_arn=ROLE("trusting"), role_session_name="later")
    async with acting_as(endpoints, access.root) as root:
        await root.sts.assume_role_with_web_identity(
            role_arn=ROLE("github"), role_session_name="later", web_identity_token=access.identity_token
        )
        await root.iam.delete_user_policy(user_name="costly", policy_name="wildcards")
        await root.iam.set_default_policy_version(policy_arn=f"arn:aws:iam::{ACCOUNT}:policy/attached", version_id="v1")
        await root.revoke_role_sessions(role_name="first")
        if access.dropped:  # Both came with release 0.4.0.
            profile = (await root.iam.get_instance_profile(instance_profile_name="web")).instance_profile
            assert [role.role_name for role in profile.roles] == ["second"]
    await check_rights(endpoints, access, {"costly": {"old-version"}, "member": {"old-version", "group"}})
    with pytest.raises(errors.UnrecognizedClientException):
        await check_rights(endpoints, access, {"chained": set()})


@pytest.mark.nightly
async def test_linked_regions_go_on_replicating(region: StoredRegion, linked: StoredRegion) -> None:
    access = access_of(region)
    await resume(access, region, linked)
    here, there = (region.endpoints(), access.root), (linked.endpoints(), access.linked_root)
    for key, source, target in ((access.primary, here, there), (access.replica, there, here)):
        await check_replicated_keys(*source, access)
        async with acting_as(*source) as primary, acting_as(*target) as replica:
            old = new = (await replica.describe_key(key_id=key.key_id)).key_metadata.current_key_material_id
            await primary.rotate_key_on_demand(key_id=key.key_id)
            with trio.fail_after(TIMEOUT_S):
                while new == old:
                    await trio.sleep(0.1)
                    new = (await replica.describe_key(key_id=key.key_id)).key_metadata.current_key_material_id
            blob = (await replica.encrypt(key_id=key.key_id, plaintext=MESSAGE)).ciphertext_blob
            assert (await primary.decrypt(ciphertext_blob=blob)).plaintext == MESSAGE
    if access.dropped:
        await check_dropped_replica(access, region, linked)


async def check_dropped_replica(access: Access, region: StoredRegion, linked: StoredRegion) -> None:
    """The replica keeps its material, and gets the primary's later one only once it is readmitted."""
    async with (
        KeyClient(region.endpoints(), timeout=TIMEOUT_S) as operator,
        acting_as(linked.endpoints(), access.linked_root) as replica,
    ):

        async def decrypts(blob: bytes) -> bool:
            with suppress(errors.KmsError):
                return (await replica.decrypt(ciphertext_blob=blob)).plaintext == MESSAGE
            return False

        other = linked.endpoints().region
        related = await operator.list_related_keys(related_region=other, include_unlisted=True)
        (dropped,) = [key.key_id for key in related.keys if key.is_dropped]
        assert dropped == access.dropped.key_id
        assert [await decrypts(blob) for blob in (*access.dropped.ciphertexts, access.unshared)] == [True, True, False]
        await operator.readmit_replica(key_id=dropped, replica_region=other)
        await until(lambda: decrypts(access.unshared), seconds_max=TIMEOUT_S, every=0.1)


def test_multi_region_keys_in_the_trail_are_billed(region: StoredRegion) -> None:
    access = access_of(region)
    trail = BilledTrail([DirectorySource(region.folder / TRAIL)], ACCOUNT, Heard())
    month = Month.parse(time.strftime("%Y-%m", time.gmtime(access.time)))
    usage = count_usage(trail, month=month, now=month.end)
    assert {access.primary.key_id, access.replica.key_id} <= {billed.key.key_id for billed in usage.keys}


@pytest.mark.nightly
def test_each_of_several_seals_opens(linked: StoredRegion) -> None:
    (name,) = linked.names
    for seal in ("key-file", "command", "passphrase"):
        printed = linked.run(*KEYCLUSTER, "seal", "test", seal, "--config", linked.config(name), for_node=name)
        assert f"{seal}: ok" in printed


@pytest.mark.nightly
def test_hsm_backup_is_restored_with_its_keys_and_quorum(region: StoredRegion) -> None:
    region.restore_hsm(f"{CUSTODY}/hsm.backup", f"{CUSTODY}/{SHARES}")
    region.run_approved("user", "credentials", "ca", "--out", f"{CUSTODY}/ca.toml")
    check_stored_application_key(region)
