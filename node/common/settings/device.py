"""The `[device]` table in the configuration of an HSM node (docs/hsm/hardware.md)."""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES
from keycluster.node.common.settings.seals import TOKEN_LABEL_BYTES_MAX, VARIABLE
from keycluster.node.common.settings.toml_file import ConfigError, toml_table
from keycluster.node.common.settings.values import checked_path

TIMEOUT_SECONDS_DEFAULT: Final = 3
TIMEOUT_SECONDS_MAX: Final = 60
PART_BYTES_DEFAULT: Final = 1_024
PART_BYTES_MAX: Final = 16_384


@dataclass(frozen=True, slots=True)
class DeviceConfig:
    """The validated settings of `DeviceTable`. All paths are absolute."""

    module: Path
    token: str
    pin_file: Path
    variables: tuple[tuple[str, str], ...] = ()
    timeout_seconds: int = TIMEOUT_SECONDS_DEFAULT
    allow_extractable: bool = False
    part_bytes: int = PART_BYTES_DEFAULT
    retired_keys: tuple[str, ...] = ()


class DeviceTable(Struct, forbid_unknown_fields=True, kw_only=True):
    """The PKCS #11 device that holds the cluster's device keys ([hsm/hardware.md](../hsm/hardware.md)). Omit this
    table if the cluster has none."""

    module: str
    """Path of the PKCS #11 module's library."""
    token: str
    """The label of the device's PKCS #11 token, at most 32 bytes."""
    pin_file: str
    """A file with the device's user PIN, outside the data directory."""
    variables: dict[str, str] = msgspec.field(default_factory=dict)
    """Environment variables for the module. Not for secrets."""
    timeout_seconds: int = TIMEOUT_SECONDS_DEFAULT
    """The time that a request waits for the device, and after which a silent module is restarted: 1 to 60. If
    one encryption takes over a second, set it to four times that."""
    allow_extractable: bool = False
    """Whether to accept a key with `CKA_EXTRACTABLE`. Set it only if the vendor's backups need that, and the device
    doesn't let this PIN wrap keys. Otherwise anybody with the PIN could export the key."""
    part_bytes: int = PART_BYTES_DEFAULT
    """The most bytes in one call to the module: a multiple of 16, up to 16384. More is faster, but small devices refuse
    it."""
    retired_keys: tuple[str, ...] = ()
    """Labels of replaced device keys that you no longer need. Once they don't encrypt, the member stops testing and
    reporting them."""


def checked_device(table: DeviceTable, folder: Path, data: Path) -> DeviceConfig:
    """Resolves relative paths against `folder`. Raises `ConfigError`."""
    if not table.token.isprintable() or not 0 < len(table.token.encode()) <= TOKEN_LABEL_BYTES_MAX:
        raise ConfigError(f"device.token: a token's label is 1 to {TOKEN_LABEL_BYTES_MAX} bytes of text")
    if not 1 <= table.timeout_seconds <= TIMEOUT_SECONDS_MAX:
        raise ConfigError(f"device.timeout_seconds: must be 1 to {TIMEOUT_SECONDS_MAX}, not {table.timeout_seconds}")
    if table.part_bytes % AES_BLOCK_BYTES or not 0 < table.part_bytes <= PART_BYTES_MAX:
        raise ConfigError(f"device.part_bytes: must be a multiple of 16 up to {PART_BYTES_MAX}, not {table.part_bytes}")
    for name, value in table.variables.items():
        if not VARIABLE.fullmatch(name) or "\0" in value:
            raise ConfigError(f"device.variables: {name[:100]!r} isn't a valid environment variable")
    pin_file = checked_path("device.pin_file", table.pin_file, folder)
    if pin_file.resolve().is_relative_to(data.resolve()):
        raise ConfigError("device.pin_file: it is inside the data directory, so stealing the directory would reveal it")
    module, variables = checked_path("device.module", table.module, folder), tuple(sorted(table.variables.items()))
    return DeviceConfig(
        module,
        table.token,
        pin_file,
        variables,
        table.timeout_seconds,
        table.allow_extractable,
        table.part_bytes,
        table.retired_keys,
    )


def device_table(device: DeviceConfig) -> dict[str, Any]:
    optional = {"variables": dict(device.variables) or None, "retired_keys": device.retired_keys or None}
    return toml_table(**asdict(device) | optional)
