"""Multi-Region keys between complete nodes in one process, through the client."""

import json

import pytest

from keycluster import errors
from keycluster.cluster.raft.messages import EntryKind
from keycluster.cluster.schema.commands import decode_payload
from keycluster.cluster.schema.multi_region.links import LinkState
from keycluster.cluster.schema.multi_region.reports import ReceiveKeyReport
from keycluster.cluster.state_machine.apply import apply_entry
from keycluster.cluster.wire.operations import Tag
from keycluster.node.kms.upkeep.consensus import void_backoff
from keycluster.node.kms.upkeep.multi_region import messages
from tests.support.node.kms.linked_regions import (
    EAST,
    NEW_KEY,
    WEST,
    backup_of,
    described,
    linked_regions,
    operator_of,
    replicated,
    rotated,
    until_state,
)
from tests.support.node.kms.region_in_process import ACCOUNT, UNTIL_S, client_of, region_in_process
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def test_related_keys_read_each_other_through_rotations_and_a_change_of_primary(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = (await east.create_key(multi_region=True, description="east")).key_metadata.key_id
        blobs = [(await east.encrypt(key_id=key_id, plaintext=b"secret")).ciphertext_blob]
        await rotated(east, key_id)
        response = await east.replicate_key(key_id=key_id, replica_region=WEST, tags=[Tag(tag_key="a", tag_value="b")])
        assert response.replica_key_metadata.key_state == "Creating"
        replica = await described(west, key_id, lambda key: key.key_state == "Enabled")
        assert (replica.arn, replica.description) == (response.replica_key_metadata.arn, "")
        assert replica.multi_region_configuration == response.replica_key_metadata.multi_region_configuration
        assert (await west.list_resource_tags(key_id=key_id)).tags == response.replica_tags

        await rotated(east, key_id)
        blobs.append((await east.encrypt(key_id=key_id, plaintext=b"secret")).ciphertext_blob)
        await east.update_primary_region(key_id=key_id, primary_region=WEST)
        await described(west, key_id, lambda key: key.multi_region_configuration.multi_region_key_type == "PRIMARY")
        current = await rotated(west, key_id)
        blobs.append((await west.encrypt(key_id=key_id, plaintext=b"secret")).ciphertext_blob)
        for client, region in ((east, EAST), (west, WEST)):
            for blob in blobs:
                opened = await client.decrypt(ciphertext_blob=blob)
                assert (opened.plaintext, opened.key_id.split(":")[3]) == (b"secret", region)
        await described(east, key_id, lambda key: key.current_key_material_id == current)
        assert await east.list_key_rotations(key_id=key_id) == await west.list_key_rotations(key_id=key_id)
        with pytest.raises(errors.UnsupportedOperationException, match="is not a multi-region primary key"):
            await east.rotate_key_on_demand(key_id=key_id)


async def test_key_pairs_and_mac_keys_are_replicated(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        for spec, algorithm in (("ECC_NIST_P256", "ECDSA_SHA_256"), ("ML_DSA_87", "ML_DSA_SHAKE_256")):
            key_id = await replicated(east, west, key_spec=spec, key_usage="SIGN_VERIFY")
            signing = {"key_id": key_id, "message": b"m", "signing_algorithm": algorithm}
            assert (await east.verify(**signing, signature=(await west.sign(**signing)).signature)).signature_valid
        key_id = await replicated(east, west, key_spec="HMAC_512", key_usage="GENERATE_VERIFY_MAC")
        asked = {"key_id": key_id, "message": b"m", "mac_algorithm": "HMAC_SHA_512"}
        assert (await east.generate_mac(**asked)).mac == (await west.generate_mac(**asked)).mac


async def test_a_refused_replica_is_removed_and_can_be_requested_again(tmp_path):
    statement = {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}
    policy = json.dumps({"Statement": [statement | {"Principal": {"AWS": f"arn:aws:iam::{ACCOUNT}:user/nobody"}}]})
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = (await east.create_key(multi_region=True)).key_metadata.key_id
        with pytest.raises(errors.MalformedPolicyDocumentException, match=f"Region {WEST} refused"):
            await east.replicate_key(key_id=key_id, replica_region=WEST, policy=policy)
        await described(east, key_id, lambda key: not key.multi_region_configuration.replica_keys)
        await east.replicate_key(key_id=key_id, replica_region=WEST)
        await described(west, key_id, lambda key: key.key_state == "Enabled")
        with pytest.raises(errors.AlreadyExistsException):
            await east.replicate_key(key_id=key_id, replica_region=WEST)
        with pytest.raises(errors.ValidationException, match="isn't linked"):
            await east.replicate_key(key_id=key_id, replica_region="ap-south-1")


async def test_the_surviving_region_decrypts_everything_and_rotates_after_a_promotion(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[1]) as west:
        async with operator_of(regions[0]) as east:
            key_id, blobs = await replicated(east, west), []
            for _ in range(3):
                await rotated(east, key_id)
                blobs.append((await east.encrypt(key_id=key_id, plaintext=b"secret")).ciphertext_blob)
        await regions[0].stop("n0")
        assert [(await west.decrypt(ciphertext_blob=blob)).plaintext for blob in blobs] == [b"secret"] * 3
        assert [key.key_id for key in (await west.list_related_keys(related_region=EAST)).keys] == [key_id]
        assert (await west.promote_replica(key_id=key_id)).lost_regions == (EAST,)
        await rotated(west, key_id)
        assert (await west.schedule_key_deletion(key_id=key_id)).key_state == "PendingReplicaDeletion"
        await west.drop_replica(key_id=key_id, replica_region=EAST)
        assert (await west.describe_key(key_id=key_id)).key_metadata.key_state == "PendingDeletion"


async def test_a_restored_region_fetches_all_that_it_lost_before_its_link_is_active(tmp_path, monkeypatch):
    """The backup knows neither the replica nor the new primary, and the lost materials take several responses."""
    monkeypatch.setattr(messages, "MATERIALS_PER_RESPONSE", 2)
    async with (
        linked_regions(tmp_path) as regions,
        region_in_process(tmp_path, EAST) as copy,
        operator_of(regions[1]) as west,
    ):
        async with operator_of(regions[0]) as east:
            key_id, blobs = (await east.create_key(multi_region=True)).key_metadata.key_id, []
            backup = await backup_of(east, tmp_path / "backup")
            await east.replicate_key(key_id=key_id, replica_region=WEST)
            for _ in range(5):
                await rotated(east, key_id)
                blobs.append((await east.encrypt(key_id=key_id, plaintext=b"secret")).ciphertext_blob)
            await east.update_primary_region(key_id=key_id, primary_region=WEST)
            await described(west, key_id, lambda key: key.multi_region_configuration.multi_region_key_type == "PRIMARY")
        await regions[0].stop("n0")
        await copy.restore("m0", backup, NEW_KEY)
        async with client_of(copy, "m0", NEW_KEY) as east:
            await east.confirm_restore(revocations_repeated=True)
            with pytest.raises(errors.KMSInvalidStateException, match="may be out of date"):
                await east.rotate_key_on_demand(key_id=key_id)
            await east.confirm_region_link(peer_region=WEST)
            await until_state(copy, WEST, LinkState.ACTIVE)
            assert [(await east.decrypt(ciphertext_blob=blob)).plaintext for blob in blobs] == [b"secret"] * 5
            key = (await east.describe_key(key_id=key_id)).key_metadata
            assert key.multi_region_configuration.primary_key.region == WEST
            current = await rotated(west, key_id)
            await described(east, key_id, lambda key: key.current_key_material_id == current)


def plant_bug(node, is_affected):
    def apply(state, entry):
        if entry.kind is EntryKind.COMMAND and is_affected(decode_payload(entry.payload).command.body):
            raise IndexError
        return apply_entry(state, entry)

    node.member.driver._apply_entry = apply


async def test_a_key_whose_reports_are_void_delays_no_other_key(tmp_path, monkeypatch):
    monkeypatch.setattr(void_backoff, "PAUSE_FIRST_S", 300.0)
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        bad, good = await replicated(east, west), await replicated(east, west)
        node = regions[1].node("n0")
        plant_bug(node, lambda body: isinstance(body, ReceiveKeyReport) and body.key_id == bad)
        await east.rotate_key_on_demand(key_id=bad)
        await until(lambda: "void" in node.member.warnings(), seconds_max=UNTIL_S)
        await rotated(east, good)
        await replicated(east, west)
        await west.confirm_region_link(peer_region=EAST)
        await until_state(regions[1], EAST, LinkState.ACTIVE)


async def test_unknown_material_is_invalid_only_after_a_comparison(tmp_path):
    """A broken link ends the comparison, and so does a restart. Known material always decrypts."""

    async def expect(error, behind):
        async with operator_of(east) as client:

            async def is_reported():
                return (await client.list_nodes()).may_be_behind == behind

            await until(is_reported, every=0.05)
            assert (await client.decrypt(ciphertext_blob=blob)).plaintext == b"data"
            with pytest.raises(error):
                await client.decrypt(ciphertext_blob=blob.replace(material, bytes(16)), timeout=1)

    retryable = errors.KeyUnavailableException, errors.DeadlineExceeded
    async with linked_regions(tmp_path) as (east, west):
        async with operator_of(east) as near, operator_of(west) as far:
            key = await replicated(near, far)
            blob, material = (
                (await near.encrypt(key_id=key, plaintext=b"data")).ciphertext_blob,
                east.stored("n0", key).current.id,
            )
        await expect(errors.InvalidCiphertextException, None)
        await west.kill("n0")
        await expect(retryable, (WEST,))
        await west.start("n0")
        await expect(errors.InvalidCiphertextException, None)
        await east.kill("n0")
        await west.kill("n0")
        await east.start("n0")
        await expect(retryable, (WEST,))
