"""A release's device key and CBC seal work in every later version."""

import json

import pytest
from msgspec.structs import replace

from tests.support.stored.device import DEVICE_BLOB, configure_device, stored_device
from tests.support.stored.features import check_key_store, features_of
from tests.support.stored.stored_region import CUSTODY, ENDPOINTS, OFFICER, SHARES, newest_in_ci, recordings, runnable

WITH_DEVICE = recordings("device")


@pytest.fixture(params=newest_in_ci(WITH_DEVICE))
def region(request, tmp_path):
    with runnable(WITH_DEVICE[request.param], tmp_path) as unpacked:
        configure_device(unpacked, stored_device(unpacked))
        yield unpacked


async def check_ciphertexts_from_before_and_after_the_adoption(region):
    features, blob = features_of(region), (region.folder / DEVICE_BLOB).read_bytes()
    await check_key_store(region.endpoints(), features)
    await check_key_store(region.endpoints(), replace(features, in_hsm=replace(features.in_hsm, output=blob)))


async def test_node_is_unsealed_and_ciphertexts_decrypt(region):
    for config in region.hsm_configs:
        region.start_hsm(config)
    region.start()
    await region.serve()
    await check_ciphertexts_from_before_and_after_the_adoption(region)


@pytest.mark.nightly
async def test_backup_with_a_device_key_is_restored(region):
    region.restore_hsm(f"{CUSTODY}/hsm.backup", f"{CUSTODY}/{SHARES}")
    region.start()
    await region.serve()
    root = features_of(region).root
    credentials = {"access_key_id": root.access_key_id, "secret_access_key": root.secret}
    (region.folder / ENDPOINTS).write_text(
        json.dumps(json.loads((region.folder / ENDPOINTS).read_text()) | credentials)
    )
    region.operate("hsm", "register", *OFFICER)
    await check_ciphertexts_from_before_and_after_the_adoption(region)
