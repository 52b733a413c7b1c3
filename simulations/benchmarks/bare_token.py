"""Baselines for keys in HSMs: calls a token behind a PKCS #11 module without any node.

python -m keycluster.simulations.benchmarks.bare_token hsm1/node.toml --seconds 2

Encrypts 1 KiB and prints two rates. The first is for the token as an HSM node opens it, with its processes and 16 calls
in flight. The second is for the module itself, called in a tight loop in one process.
"""

import argparse
import json
import os
import time
from pathlib import Path
from typing import Final

import trio

from keycluster.node.common.pkcs11.module import Module
from keycluster.node.common.pkcs11.token_files import TokenFiles
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.config import load_hsm_config
from keycluster.node.hsm.state.secrets import open_hsm_secrets
from keycluster.node.hsm.token.interface import NONCE_BYTES, Use
from keycluster.node.hsm.token.pkcs11.messages import Open
from keycluster.node.hsm.token.pkcs11.objects import OpenToken
from keycluster.node.hsm.token.pkcs11.templates import NEW_TENANT_KEY
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings, Pkcs11Token, TokenSecrets
from keycluster.simulations.benchmarks.ready_made import PLAINTEXT

IN_FLIGHT: Final = 16
CALLS_AT_ONCE: Final = 100
"""The number of module calls between two clock reads."""
AAD: Final = bytes(64)


async def token_rate(settings: ModuleSettings, secrets: TokenSecrets, seconds: float) -> float:
    """Returns the token's encryptions per second. The token must already have a key."""
    token, calls = Pkcs11Token(settings, secrets), 0

    async def use_forever(key: bytes) -> None:
        nonlocal calls
        while True:
            await token.use([Use(key, encrypts=True, content=PLAINTEXT, aad=AAD)])
            calls += 1

    async with trio.open_nursery() as nursery:
        await nursery.start(token.run)
        key = (await token.keys())[0]
        for _ in range(IN_FLIGHT):
            nursery.start_soon(use_forever, key)
        await trio.sleep(seconds)
        nursery.cancel_scope.cancel()
    return calls / seconds


def module_rate(settings: ModuleSettings, secrets: TokenSecrets, seconds: float) -> float:
    """Returns the module's encryptions per second, using a temporary session key."""
    os.environ.update(settings.variables)
    opening = Open(settings.path, settings.label, secrets.user_pin, secrets.mark_key)
    token = OpenToken(Module(settings.path), opening, TokenFiles(settings.label))
    key, calls, began = token.module.generate_key(token.session, NEW_TENANT_KEY), 0, time.perf_counter()
    while (elapsed := time.perf_counter() - began) < seconds:
        for _ in range(CALLS_AT_ONCE):
            token.module.encrypt(token.session, key, os.urandom(NONCE_BYTES), PLAINTEXT, AAD)
        calls += CALLS_AT_ONCE
    return calls / elapsed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("config", type=Path, help="of an HSM node")
    parser.add_argument("--seconds", type=float, default=2.0)
    options = parser.parse_args()
    config, disk = load_hsm_config(options.config), real_environment().disk
    if config.token.module is None:
        raise SystemExit("a software token has no module that could be called")
    sealed = open_hsm_secrets(open_seal(config, disk=disk), data=config.data, disk=disk)
    secrets = TokenSecrets.derive(sealed.token_secret)
    settings = ModuleSettings(str(config.token.module), config.token.label, dict(config.token.variables))
    rates = {
        "token": trio.run(token_rate, settings, secrets, options.seconds),
        "module": module_rate(settings, secrets, options.seconds),
    }
    print(json.dumps(rates), flush=True)
    os._exit(0)  # Skip the module's own cleanup, which crashes in some modules.


if __name__ == "__main__":
    main()
