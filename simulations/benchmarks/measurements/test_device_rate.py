"""Measures Encrypt in a custom key store with a device key in SoftHSM2, beside a key of that store without one."""

import os
from contextlib import ExitStack
from dataclasses import replace
from statistics import median

import pytest
import trio

from keycluster import KeyClient
from tests.support.node.hsm.token.devices import softhsm_device
from tests.support.region.dev_region import dev_region
from tests.support.region.device_site import DeviceSite, store_key
from tests.support.region.hsm_site import TENANT

pytestmark = pytest.mark.skipif(not os.environ.get("KEYCLUSTER_MEASURE"), reason="a measurement: KEYCLUSTER_MEASURE=1")
IN_FLIGHT, SECONDS, ROUNDS = 16, 1, 15
PLAINTEXT = bytes(1_024)
RATIO_MIN = 0.5
GUIDE = {"part_bytes": 16_384}
"""The settings that docs/hsm/hardware.md gives SoftHSM2."""


async def encrypt_rate(endpoints, key):
    async def encrypt():
        nonlocal count
        while trio.current_time() < began + SECONDS:
            await client.encrypt(key_id=key, plaintext=PLAINTEXT)
            count += 1

    async with KeyClient.from_endpoints(endpoints) as client:
        await client.encrypt(key_id=key, plaintext=PLAINTEXT)
        began, count = trio.current_time(), 0
        async with trio.open_nursery() as nursery:
            for _ in range(IN_FLIGHT):
                nursery.start_soon(encrypt)
        return round(count / (trio.current_time() - began))


@pytest.mark.timeout(600)
def test_encrypt_with_a_device_beside_without(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "1") as region, ExitStack() as stack:
        devices = {name: replace(softhsm_device(tmp_path / f"{name}-device", "data"), **GUIDE) for name in "ab"}
        site = DeviceSite(tmp_path, stack, devices)
        kms = region.boto3(region.node("n1"))
        _, store = site.create_store(region.endpoints_file, kms)
        site.run(f"backup new-key --shares 2/3 --shares-to shares {TENANT}")
        keys = [store_key(kms, store)]  # It would switch to the device with the next backup, but none is made.
        site.adopt("data")
        keys.append(store_key(kms, store))
        rates = [[trio.run(encrypt_rate, region.endpoints_file, key) for key in keys] for _ in range(ROUNDS)]
        single, double = (kms.encrypt(KeyId=key, Plaintext=PLAINTEXT)["CiphertextBlob"] for key in keys)
        assert len(single) < len(double)
    ratio = median(with_device / without for without, with_device in rates)
    print(f"\nEncrypt per second, without and with the device: {rates}, median ratio {ratio:.2f}")
    assert ratio >= RATIO_MIN
