"""Software and PKCS #11 tokens for tests."""

import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from keycluster.node.common.pkcs11 import softhsm
from keycluster.node.common.system.environment import RealDisk, RealEntropy
from keycluster.node.hsm.token.interface import Token, TokenKind
from keycluster.node.hsm.token.masking import MaskingKeyId, Purpose
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings, Pkcs11Token, TokenSecrets, make_token
from keycluster.node.hsm.token.software import SoftwareToken

SECRET = bytes(range(32))
FOR_APPLICATIONS = MaskingKeyId(0, Purpose.APPLICATIONS)
MEMBERS = ("first", "second")
KINDS_WITH_NIGHTLY_PKCS11 = (TokenKind.SOFTWARE, pytest.param(TokenKind.PKCS11, marks=pytest.mark.nightly))
"""Runs a test's SoftHSM case at night, since each member takes seconds. `tests/node/hsm/token/` covers its calls."""


def softhsm_or_skip() -> str:
    """Returns the path of SoftHSM2's module. Without it, skips the test."""
    library = softhsm.library()
    if library is None:
        pytest.skip("no PKCS #11 module: run `make softhsm`")
    return str(library)


def settings(folder: Path, *, module: str = "", variables: dict[str, str] | None = None) -> ModuleSettings:
    return ModuleSettings(module or softhsm_or_skip(), "keycluster", {**softhsm.variables(folder), **(variables or {})})


def shown_keys(module: ModuleSettings, pin: bytes) -> dict[str, tuple[str, str]]:
    """Returns the usage and access flags of the token's secret keys, by label, as pkcs11-tool shows them."""
    shown = pkcs11_tool(module, "--list-objects", pin=pin)
    if shown is None:
        pytest.skip("no pkcs11-tool: run `make softhsm`")
    keys = {}
    for part in shown.split("Secret Key Object; AES")[1:]:
        lines = dict(line.strip().split(":", 1) for line in part.splitlines() if ":" in line)
        keys[lines["label"].strip()] = (lines["Usage"].strip(), lines["Access"].strip())
    return keys


async def new_token(kind: TokenKind, folder: Path, *, secret: bytes = SECRET, keys_max: int = 100) -> Token:
    """Returns an unopened token in this directory, creating it if necessary."""
    if kind is TokenKind.SOFTWARE:
        return SoftwareToken(folder, secret=secret, disk=RealDisk(), entropy=RealEntropy(), keys_max=keys_max)
    if not any((folder / "tokens").glob("*")):
        await make_token(settings(folder), TokenSecrets.derive(secret))
    return Pkcs11Token(settings(folder), TokenSecrets.derive(secret), keys_max=keys_max)


@asynccontextmanager
async def opened(*tokens: Token) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        for token in tokens:
            await nursery.start(token.run)
        yield
        nursery.cancel_scope.cancel()


def opensc_variables(path: str) -> dict[str, str]:
    """Returns the variables that find the pkcs11-tool of `make softhsm`, before the programs in `path`."""
    libraries = ":".join(str(each.parent) for each in softhsm.UNPACKED.rglob("libopensc.so.*"))
    return {"PATH": f"{softhsm.UNPACKED / 'usr/bin'}:{path}", "LD_LIBRARY_PATH": libraries}


def pkcs11_tool(module: ModuleSettings, *arguments: str, pin: bytes) -> str | None:
    """Returns the output of OpenSC's pkcs11-tool, or None if the program or one of its libraries is missing."""
    variables = {**os.environ, **module.variables, **opensc_variables(os.environ["PATH"]), "PIN": pin.decode()}
    program = shutil.which("pkcs11-tool", path=variables["PATH"])
    if program is None:
        return None
    call = [program, "--module", module.path, "--token-label", module.label, "--login", "--pin", "env:PIN", *arguments]
    done = subprocess.run(call, env=variables, capture_output=True, text=True, check=False, timeout=60)
    return None if done.returncode == 127 else done.stdout


def make_first_member(kind: TokenKind, folder: Path) -> None:
    """Creates a token with a masking key."""

    async def make() -> None:
        token = await new_token(kind, folder)
        async with opened(token):
            await token.make_masking_key()

    trio.run(make)


def make_cluster(kind: TokenKind, folder: Path) -> None:
    """Creates two tokens that share a masking key, in the directories `MEMBERS`."""

    async def make() -> None:
        first, second = [await new_token(kind, folder / name) for name in MEMBERS]
        async with opened(first, second):
            await first.make_masking_key()
            await second.take_masking_key(await first.wrap_masking_key(await second.make_transport_key()))

    trio.run(make)
