"""A PKCS #11 token that the tenant has initialised: the node uses the tenant's PINs, and never guesses one."""

from dataclasses import replace
from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, KeyMade, MakeKey
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.state.secrets import TokenPins
from keycluster.node.hsm.token.interface import TokenFailed, TokenKind
from keycluster.node.hsm.token.pkcs11.token import ModuleSettings, TokenSecrets, make_token
from keycluster.officer.ceremony import found_cluster, join_cluster, renew_member
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.token.tokens import pkcs11_tool, shown_keys

PINS = TokenPins(officer=b"12345678", user=b"87654321")
NAME = b"0123456789abcdef"


def module_of(config: HsmConfig) -> ModuleSettings:
    return ModuleSettings(str(config.token.module), config.token.label, dict(config.token.variables))


async def tool(config: HsmConfig, *arguments: str, pin: bytes = PINS.user) -> str:
    shown = await trio.to_thread.run_sync(lambda: pkcs11_tool(module_of(config), *arguments, pin=pin))
    if shown is None:
        pytest.skip("no pkcs11-tool: run `make softhsm`")
    return shown


async def initialise(config: HsmConfig) -> None:
    """Initialises the token like a tenant, who also stores a key of their own in it."""
    await make_token(module_of(config), TokenSecrets(PINS.officer, b"", b""))
    so = "--login-type", "so", "--so-pin", PINS.officer.decode()
    assert "initialized" in await tool(config, "--init-pin", *so, "--new-pin", PINS.user.decode())
    await tool(config, "--keygen", "--key-type", "AES:32", "--label", "the tenant's")


@pytest.mark.slow
@pytest.mark.parametrize("kind", [TokenKind.PKCS11])
async def test_a_token_of_the_tenants(tmp_path: Path, kind: TokenKind) -> None:
    async with hsm_cluster(tmp_path, azs=(), token_kind=kind) as cluster:
        config, environment = cluster.config("a", "hsm-a"), cluster.environment
        await initialise(config)

        async def found(pins: TokenPins | None):
            return await found_cluster(
                config, cluster.tenant, password=cluster.password, environment=environment, pins=pins
            )

        for _ in range(2):  # The first attempt leaves the node's own PINs behind.
            with pytest.raises(TokenFailed, match="initialised already, and no PIN was tried"):
                await found(None)
        assert "PIN count low" not in await tool(config, "--list-slots")
        with pytest.raises(TokenFailed, match="user rejected the PIN"):
            await found(TokenPins(PINS.officer, b"mistyped"))
        with pytest.raises(TokenFailed, match="no PIN was tried"):  # The wrong PIN wasn't kept.
            await found(None)
        cluster.members.append(await found(PINS))
        cluster.configs.append(config)

        changed = TokenPins(PINS.officer, b"a new user PIN")
        assert "changed" in await tool(config, "--change-pin", "--new-pin", changed.user.decode())
        await renew_member(config, cluster.officer, environment=environment, pins=changed)
        await cluster.start(0)

        second = cluster.config("b", "hsm-b")  # The first token's officer logs in to wrap the masking key for it.
        cluster.members.append(await join_cluster(second, cluster.officer, environment=environment))
        cluster.configs.append(second)
        await cluster.start(1)
        await cluster.until_all_serve()
        async with cluster.link(0) as link:
            await link.ask(MakeKey(NAME), KeyMade)
            sealed = await link.ask(Encrypt(NAME, b"plain", b""), Content)
        assert len(await trio.to_thread.run_sync(shown_keys, module_of(config), changed.user)) == 3
        assert (await cluster.officer.remove("hsm-a")).missing == ()
        assert list(await trio.to_thread.run_sync(shown_keys, module_of(config), changed.user)) == ["the tenant's"]
        async with cluster.link(1) as link:
            assert await link.ask(Decrypt(NAME, sealed.content, b""), Content) == Content(b"plain")
        await cluster.stop(0)
        cluster.configs[0] = replace(config, token=replace(config.token, label="another"))
        with pytest.raises(TokenFailed, match="PINs are for the token 'hsm-a'"):
            await cluster.start(0)
