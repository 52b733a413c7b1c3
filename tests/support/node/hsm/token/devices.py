"""Devices for tests. Run as a program, this file stands in for a vendor's administration tool."""

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from keycluster.cluster.wire.pkcs11 import CKA, CKK, CKO, CKU
from keycluster.node.common.pkcs11 import softhsm
from keycluster.node.common.pkcs11.module import Module
from keycluster.node.common.pkcs11.token_files import TokenFiles
from keycluster.node.common.settings import device
from keycluster.node.common.settings.device import DeviceConfig
from keycluster.node.common.settings.toml_file import write_toml

TOKEN = "device"
PIN, OFFICER_PIN = "user-pin-1", "officer-pin-1"


def key_value(seed: str) -> bytes:
    return hashlib.sha256(seed.encode()).digest()


def device_config(folder: Path, module: str | Path, variables: dict[str, str]) -> DeviceConfig:
    (folder / "pin").touch(0o600)
    (folder / "pin").write_text(f"{PIN}\n")
    return DeviceConfig(Path(module), TOKEN, folder / "pin", tuple(sorted(variables.items())), timeout_seconds=20)


def device_table(config: DeviceConfig) -> str:
    return "\n" + write_toml({"device": device.device_table(config)})


def seal_table(config: DeviceConfig, key: str) -> str:
    settings = device.device_table(config).items()
    shared = {name: value for name, value in settings if name in ("module", "token", "pin_file", "variables")}
    return write_toml({"seal": {"kind": "pkcs11", "key": key, **shared}})


def put_keys(config: DeviceConfig, *keys: str) -> None:
    """Imports keys, replacing those with the same labels. Each is `LABEL[:SEED[:OPTION]]`.

    The seed determines the value, and defaults to the label. The options are `readable`, `extractable`, `duplicate`
    (keeps the label's other keys) and `absent` (only deletes).
    """
    command = [sys.executable, "-P", __file__, config.module, *keys]
    subprocess.run(command, env=os.environ | dict(config.variables), check=True, timeout=120)


def softhsm_device(folder: Path, *keys: str) -> DeviceConfig:
    """Creates a SoftHSM2 token with these keys (see `put_keys`)."""
    from tests.support.node.hsm.token.tokens import softhsm_or_skip  # Too slow for the program.

    config = device_config(folder, softhsm_or_skip(), softhsm.variables(folder))
    put_keys(config, *keys)
    return config


def copy_device(config: DeviceConfig, folder: Path) -> DeviceConfig:
    """Clones a SoftHSM2 device, which is much faster than creating one."""
    shutil.copytree(config.pin_file.with_name("tokens"), folder / "tokens")
    return device_config(folder, config.module, softhsm.variables(folder))


def _administer(module: Module, keys: list[str]) -> None:
    slot = next((slot for slot in module.slots() if module.token_info(slot).label == TOKEN), None)
    if slot is None:
        slot = module.slots()[0]
        module.init_token(slot, officer_pin=OFFICER_PIN.encode(), label=TOKEN)
        session = module.open_session(slot)
        module.login(session, CKU.SO, OFFICER_PIN.encode())
        module.init_pin(session, PIN.encode())
        module.logout(session)
    session = module.open_session(slot)
    module.login(session, CKU.USER, PIN.encode())
    for key in keys:
        label, seed, option, *_ = f"{key}::".split(":")
        named = ((CKA.CLASS, CKO.SECRET_KEY), (CKA.KEY_TYPE, CKK.AES), (CKA.LABEL, label.encode()))
        for old in () if option == "duplicate" else module.find_objects(session, named):
            module.destroy_object(session, old)
        flags = dict.fromkeys((CKA.TOKEN, CKA.PRIVATE, CKA.ENCRYPT, CKA.DECRYPT), True)
        flags |= {CKA.SENSITIVE: option != "readable", CKA.EXTRACTABLE: option in ("readable", "extractable")}
        if option != "absent":
            value = ((CKA.ID, os.urandom(8)), (CKA.VALUE, key_value(seed or label)))
            module.create_object(session, (*named, *flags.items(), *value))


if __name__ == "__main__":
    with TokenFiles(TOKEN).turn():
        _administer(Module(sys.argv[1]), sys.argv[2:])
