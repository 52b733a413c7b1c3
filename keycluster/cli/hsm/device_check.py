"""`keycluster hsm device test`: uses a device key as a member would, and measures the device's rate."""

import argparse
import os
from typing import Final

import structlog
import trio

from keycluster.cli.common.node_setup import become_owner
from keycluster.cli.common.output import CommandFailed, Output, failing_on, printable
from keycluster.cluster.wire.hsm_device_keys import LABEL_CHARS_MAX, DeviceKey
from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES
from keycluster.node.common.daemon.users import become_editor
from keycluster.node.common.settings.toml_file import ConfigError
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.hsm.config import load_hsm_config
from keycluster.node.hsm.token.device.client import Device, DeviceFailed
from keycluster.node.hsm.token.device.messages import BATCH_CALLS_MAX, CbcCall

PLAINTEXT_SIZES: Final = (32, 4_096)
INNER_BYTES: Final = 32
"""The bytes that the inner layer adds to plaintexts of those sizes: nonce, tag and padding."""
MEASURE_S: Final = 1.0
BATCH_S: Final = 0.1
"""Batches grow until they take this long, so that a slow device isn't overloaded."""


def check_device(options: argparse.Namespace, output: Output) -> None:
    if not options.label.isprintable() or not 0 < len(options.label) <= LABEL_CHARS_MAX:
        raise CommandFailed(f"a label has 1 to {LABEL_CHARS_MAX} printable characters", status=2)
    become_editor(options.config)  # The configuration names a library, which must not run as root.
    with failing_on(ConfigError):
        config = load_hsm_config(options.config)
    if config.device is None:
        raise CommandFailed(f"{options.config} has no [device] table", hint="see docs/hsm/hardware.md")
    if config.data.exists():
        become_owner(config.data)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())  # The log would repeat this command's error.
    trio.run(_check, Device(config.device, config.data, RealDisk()), options.label, output)


async def _check(device: Device, label: str, output: Output) -> None:
    failure = None
    async with trio.open_nursery() as nursery:
        await nursery.start(device.run)
        try:
            key = await device.identify(label)
            rates = {size: await _rate(device, key, size + INNER_BYTES) for size in PLAINTEXT_SIZES}
        except DeviceFailed as error:
            failure = CommandFailed(str(error))
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    output.result(
        {
            "Model": device.model,
            "Label": label,
            "CheckValue": key.check.hex(),
            "Rates": [{"PlaintextBytes": size, "EncryptionsPerSecond": round(rate, 1)} for size, rate in rates.items()],
        },
        lines=[
            f"device: {printable(device.model)}",
            f"key {key} encrypts, decrypts, and can't be read",
            *(f"{size:,} bytes: {rate:,.1f} encryptions a second" for size, rate in rates.items()),
        ],
    )


async def _rate(device: Device, key: DeviceKey, size: int) -> float:
    call = CbcCall(key, True, os.urandom(AES_BLOCK_BYTES), os.urandom(size))
    began, count, batch = trio.current_time(), 0, 1
    while (sent := trio.current_time()) < began + MEASURE_S:
        for result in await device.cbc([call] * batch):
            if isinstance(result, DeviceFailed):
                raise result
        count += batch
        if trio.current_time() - sent < BATCH_S:
            batch = min(2 * batch, BATCH_CALLS_MAX)
    return count / (sent - began)
