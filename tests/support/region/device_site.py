"""An `HsmSite` whose members have devices."""

import os
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.node.common.settings.device import DeviceConfig
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.common.seals import SECRETS, sealed_node, secrets_in
from tests.support.node.hsm.token.devices import device_table, seal_table
from tests.support.region.dev_region import dev_region
from tests.support.region.hsm_site import TENANT, HsmSite

SIZES = (*range(1, 18), 995, 996, 1_024, 2_019, 2_020, 4_095, 4_096)
"""Every length of padding, and both sides of the boundaries between the device's parts of 1 KiB."""


class DeviceSite(HsmSite):
    def __init__(self, directory: Path, stack: ExitStack, devices: dict[str, DeviceConfig], *, seal_key: str = ""):
        """`devices` maps members' names to their devices. With `seal_key`, that key of its device seals a member."""
        super().__init__(directory, TokenKind.SOFTWARE, stack)
        self.devices, self._seal_key = devices, seal_key
        (directory / "passphrase").write_text("a long passphrase")

    def configure(self, name: str) -> str:
        option, path = super().configure(name), self._directory / f"{name}.toml"
        if device := self.devices.get(name):
            text = path.read_text()
            if self._seal_key:
                text = re.sub(r"\[seal\][^[]*", seal_table(device, self._seal_key), text)
            path.write_text(text + device_table(device))
        return option

    def adopt(self, label: str):
        return self.run(f"device adopt {label} --yes {TENANT}")


def store_key(kms, store: str) -> str:
    return kms.create_key(Origin="AWS_CLOUDHSM", CustomKeyStoreId=store)["KeyMetadata"]["KeyId"]


def check_device_end_to_end(directory: Path, device: DeviceConfig, *, has_gcm: bool) -> None:
    """The device's key `seal` seals a KMS node and two members, which make round trips with its key `data`."""
    assert secrets_in(sealed_node(directory, seal_table(device, "seal"))) == SECRETS
    with dev_region(directory / "region", "--nodes", "1") as region, ExitStack() as stack:
        site = DeviceSite(directory, stack, dict.fromkeys("ab", device), seal_key="seal")
        kms = region.boto3(region.node("n1"))
        _, store = site.create_store(region.endpoints_file, kms)
        assert (b"keycluster/cbc/1" in (directory / "a/node.sealed").read_bytes()) != has_gcm
        tested = site.run("device test data --config a.toml")
        assert site.adopt("data")["DeviceKey"]["CheckValue"] == tested["CheckValue"]

        key, plaintexts = store_key(kms, store), [os.urandom(size) for size in SIZES]
        blobs = [kms.encrypt(KeyId=key, Plaintext=each)["CiphertextBlob"] for each in plaintexts]
        assert all(DeviceKey("data", bytes.fromhex(tested["CheckValue"])).id in blob for blob in blobs)
        assert [kms.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in blobs] == plaintexts
        with pytest.raises(kms.exceptions.InvalidCiphertextException):
            kms.decrypt(CiphertextBlob=blobs[0][:-16] + bytes(16))
        site.nodes["a"].end()
        assert [kms.decrypt(CiphertextBlob=blob)["Plaintext"] for blob in blobs] == plaintexts
