"""A PKCS #11 module with fault injection (`faulty_module.c`)."""

import os
import subprocess
from dataclasses import replace
from pathlib import Path

import trio

from keycluster.cluster.wire.pkcs11 import FUNCTIONS
from keycluster.node.common.settings.device import DeviceConfig
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings
from tests.support.node.hsm.token.tokens import settings, softhsm_or_skip

SOURCE = Path(__file__).with_name("faulty_module.c")
FAULTY = (
    *(
        "C_GetSlotList",
        "C_GetSlotInfo",
        "C_GetTokenInfo",
        "C_Login",
        "C_CloseAllSessions",
        "C_GenerateKey",
        "C_UnwrapKey",
    ),
    *("C_GenerateKey", "C_UnwrapKey", "C_EncryptInit", "C_Encrypt", "C_Decrypt"),
)


def build(folder: Path) -> Path:
    module = folder / "faulty_module.so"
    places = [f"-DINDEX_{name}={FUNCTIONS.index(name)}" for name in FAULTY]
    compiler = os.environ.get("CC", "cc")
    subprocess.run(
        [compiler, "-std=c23", "-Wall", "-Werror", "-shared", "-fPIC", *places, "-o", module, SOURCE], check=True
    )
    return module


class TokenFaults:
    """Injects faults into one token's module."""

    def __init__(self, module: Path, folder: Path) -> None:
        self._module = module
        self._folder = folder
        folder.mkdir()
        os.mkfifo(folder / "hit")

    def settings(self, token: Path) -> ModuleSettings:
        variables = {"FAULTS": str(self._folder), "MODULE": softhsm_or_skip()}
        return settings(token, module=str(self._module), variables=variables)

    def around(self, device: DeviceConfig) -> DeviceConfig:
        variables = (("FAULTS", str(self._folder)), ("MODULE", str(device.module)), *device.variables)
        return replace(device, module=self._module, variables=variables)

    def order(self, function: str, fault: str) -> None:
        """Makes the function's next call `hang`, `crash` or return an error number. Append `always` for every call."""
        unfinished = self._folder / "order"
        unfinished.write_text(fault)
        unfinished.rename(self._folder / function)

    def repair(self, function: str) -> None:
        (self._folder / function).unlink()

    def calls(self, function: str) -> int:
        return (self._folder / f"{function}.calls").stat().st_size

    async def hanging(self) -> int:
        """Waits until a call hangs, and returns its process's id."""
        return int(await trio.to_thread.run_sync((self._folder / "hit").read_text, abandon_on_cancel=True))
