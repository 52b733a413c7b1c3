"""The device of a stored region. Its key `data` is the HSM cluster's device key, and `seal` seals the KMS node."""

from typing import Final

from keycluster.node.common.pkcs11 import softhsm
from keycluster.node.common.settings.device import DeviceConfig
from tests.support.node.hsm.token.devices import device_config, device_table, seal_table
from tests.support.node.hsm.token.tokens import softhsm_or_skip
from tests.support.stored.stored_region import StoredRegion

DEVICE: Final = "device"
DEVICE_BLOB: Final = "device.blob"
"""A ciphertext of `MESSAGE` under the device key."""
_MARK: Final = "# The device's table has absolute paths, and so isn't stored.\n"


def stored_device(region: StoredRegion) -> DeviceConfig:
    folder = region.folder / DEVICE
    return device_config(folder, softhsm_or_skip(), dict(softhsm.variables(folder)))


def configure_device(region: StoredRegion, device: DeviceConfig | None) -> None:
    """Writes the device's table into each node's configuration, or removes it."""
    tables = {region.config(name): device and seal_table(device, "seal") for name in region.names}
    tables |= dict.fromkeys(region.hsm_configs, device and device_table(device))
    for config, table in tables.items():
        config.write_text(config.read_text().partition(_MARK)[0] + _MARK + (table or ""))
