"""Imported material in multi-Region keys never travels, and encrypts only once every replica has it."""

import pytest
import trio

from keycluster import errors
from tests.support.key_material import import_material
from tests.support.node.kms.linked_regions import WEST, linked_regions, operator_of
from tests.support.node.kms.region_in_process import UNTIL_S

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
A, B, C = (bytes([number]) * 32 for number in (1, 2, 3))
NEW = "NEW_KEY_MATERIAL"
CURRENT, FORMER = ("CURRENT", "IMPORTED"), ("NON_CURRENT", "IMPORTED")
MISSING, READY = ("PENDING_ROTATION", "PENDING_IMPORT"), ("PENDING_ROTATION", "IMPORTED")
AWAITED = ("PENDING_MULTI_REGION_IMPORT_AND_ROTATION", "IMPORTED")


async def state_of(client, key_id):
    try:
        return (await client.describe_key(key_id=key_id)).key_metadata.key_state
    except errors.NotFoundException:
        return None


async def until_states(client, key_id, *expected):
    with trio.fail_after(UNTIL_S):
        while True:
            listed = await client.list_key_rotations(key_id=key_id, include_key_material="ALL_KEY_MATERIAL")
            if tuple((one.key_material_state, one.import_state) for one in listed.rotations) == expected:
                return
            await trio.sleep(0.01)


async def test_the_primary_rotates_once_the_replica_has_the_same_bytes(tmp_path):
    async with linked_regions(tmp_path) as regions, operator_of(regions[0]) as east, operator_of(regions[1]) as west:
        key_id = (await east.create_key(multi_region=True, origin="EXTERNAL")).key_metadata.key_id
        await import_material(east, key_id, A)
        await east.replicate_key(key_id=key_id, replica_region=WEST)
        with trio.fail_after(UNTIL_S):
            while await state_of(west, key_id) != "PendingImport":  # noqa: ASYNC110
                await trio.sleep(0.01)
        with pytest.raises(errors.IncorrectKeyMaterialException, match="Import it there first"):
            await import_material(west, key_id, B)
        with pytest.raises(errors.UnsupportedOperationException, match="not a multi-region primary key"):
            await import_material(west, key_id, B, NEW)
        await import_material(west, key_id, A)
        blobs = [(await west.encrypt(key_id=key_id, plaintext=b"x")).ciphertext_blob]

        dropped = await import_material(east, key_id, C, NEW)
        await until_states(west, key_id, CURRENT, MISSING)
        await import_material(west, key_id, C)
        await until_states(east, key_id, CURRENT, READY)
        await west.delete_imported_key_material(key_id=key_id, key_material_id=dropped)
        await until_states(east, key_id, CURRENT, AWAITED)
        await import_material(west, key_id, C)
        await east.delete_imported_key_material(key_id=key_id, key_material_id=dropped)
        await until_states(west, key_id, CURRENT)

        second = await import_material(east, key_id, B, NEW)
        with pytest.raises(errors.KMSInvalidStateException, match="No available key material"):
            await east.rotate_key_on_demand(key_id=key_id)
        await until_states(west, key_id, CURRENT, MISSING)
        assert await import_material(west, key_id, B) == second
        await until_states(east, key_id, CURRENT, READY)
        await east.rotate_key_on_demand(key_id=key_id)
        blobs.append((await east.encrypt(key_id=key_id, plaintext=b"x")).ciphertext_blob)
        for client in (west, east):
            assert [(await client.decrypt(ciphertext_blob=blob)).plaintext for blob in blobs] == [b"x", b"x"]
        await until_states(west, key_id, FORMER, CURRENT)

        await west.delete_imported_key_material(key_id=key_id)
        assert (await west.describe_key(key_id=key_id)).key_metadata.key_state == "PendingImport"
        assert (await east.describe_key(key_id=key_id)).key_metadata.key_state == "Enabled"
