"""No application key or password is in any file, log or network capture, nor inside the link's TLS."""

import base64
import os
import textwrap
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from keycluster.client.hsm.wrapping import wrap_key
from keycluster.cluster.wire.frames import FrameSplitter
from keycluster.cluster.wire.hsm_applications import Attributes, EnableApplications
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.common.seals.sealing import Seal, SealTag, open_bytes
from keycluster.node.common.seals.source import open_seal
from keycluster.node.common.system.environment import real_environment
from keycluster.node.hsm.config import HsmConfig
from keycluster.node.hsm.state.secrets import TOKEN_FOLDER, open_hsm_secrets
from keycluster.node.hsm.token.interface import TokenKind
from tests.support.node.hsm.applications import (
    PASSWORD,
    ApplicationCluster,
    ThreadedClient,
    application_cluster,
    sign_and_verify,
)
from tests.support.node.hsm.token.tokens import KINDS_WITH_NIGHTLY_PKCS11
from tests.support.region.capture import Tap
from tests.support.region.dug_out import Secrets, files_of

INSIDE_TLS = "the frames inside TLS"


async def add_tapped(cluster: ApplicationCluster, tap: Tap, az: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Adds a member that everybody reaches through a proxy."""
    config = cluster.hsm.config(az, f"hsm-{az}")
    port = await tap.stand_before(config.node, int(config.link.listen.rpartition(":")[2]))
    with monkeypatch.context() as patched:
        link = replace(config.link, advertised=f"127.0.0.1:{port}")
        patched.setattr(cluster.hsm, "config", lambda *_: replace(config, link=link))
        await cluster.hsm.add(az)
    await cluster.hsm.until_all_serve()


async def use_keys(client: ThreadedClient, secrets: Secrets) -> None:
    for key_type, private_key in (
        (KeyType.RSA_2048, rsa.generate_private_key(65_537, 2_048)),
        (KeyType.P256, ec.generate_private_key(ec.SECP256R1())),
        (KeyType.P521, ec.generate_private_key(ec.SECP521R1())),
    ):
        material = private_key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
        public_key = private_key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        wrap = partial(wrap_key, material)
        imported = await client.import_key(key_type, Usage.SIGN, Attributes(), public_key=public_key, wrap=wrap)
        secrets.add_private_key(f"key {imported.name.hex()}", material)
        await sign_and_verify(client, imported)
        await sign_and_verify(client, await client.generate_key(key_type, Usage.SIGN, Attributes()))
    wrap = partial(wrap_key, material := os.urandom(32))
    imported = await client.import_key(KeyType.AES_256, Usage.ENCRYPT, Attributes(), public_key=b"", wrap=wrap)
    secrets.add(f"key {imported.name.hex()}", material)
    await client.generate_key(KeyType.AES_256, Usage.ENCRYPT, Attributes())


def dig_out_token(config: HsmConfig, secrets: Secrets) -> None:
    """Adds the masking keys and application keys of a software token, using the node's seal."""
    disk, folder = real_environment().disk, config.data / TOKEN_FOLDER
    seal = Seal(
        SealTag.KEY_FILE, open_hsm_secrets(open_seal(config, disk=disk), data=config.data, disk=disk).token_secret
    )
    first, for_applications, others = msgspec.msgpack.decode(open_bytes((folder / "token.sealed").read_bytes(), seal))
    for number, key in enumerate([first, for_applications, *(key for _, _, key in others)]):
        secrets.add(f"masking key {number}", key)
    for file in (folder / "application-keys").iterdir():
        name, key_type, material = msgspec.msgpack.decode(open_bytes(file.read_bytes(), seal))
        (secrets.add if KeyType(key_type).is_symmetric else secrets.add_private_key)(f"key {name.hex()}", material)


def plant_in_file(secrets: Secrets, path: Path) -> int:
    planted = 0
    for name, key in secrets.private_keys.items():
        pem = textwrap.fill(base64.b64encode(key).decode(), 64).encode()
        for form in (key, key.hex().encode(), repr(key).encode(), base64.b64encode(b"x" + key), b"\n" + pem):
            path.write_bytes(b"key=" + form + b"\n")
            assert secrets.found_in(files_of(path.parent)) == [f"{name} in file: {path}"]
            planted += 1
    return planted


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS_WITH_NIGHTLY_PKCS11)
async def test_the_scan_finds_no_key_but_a_planted_one(tmp_path: Path, kind: TokenKind, monkeypatch, capfd) -> None:
    """Generated keys can be extracted only from a software token, so with SoftHSM the scan is for the imported ones."""
    frames, feed = bytearray(), FrameSplitter.feed
    monkeypatch.setattr(FrameSplitter, "feed", lambda self, content: frames.extend(content) or feed(self, content))
    secrets = Secrets()
    secrets.add("password", PASSWORD.encode(), allowed=(INSIDE_TLS,))
    async with (
        trio.open_nursery() as nursery,
        application_cluster(tmp_path, azs=(), token_kind=kind, enable=False) as cluster,
    ):
        tap = Tap(nursery)
        for az in "ab":
            await add_tapped(cluster, tap, az, monkeypatch)
        await cluster.as_officer(EnableApplications())
        alice = await cluster.user("alice")
        await use_keys(alice, secrets)
        await add_tapped(cluster, tap, "c", monkeypatch)
        if kind is TokenKind.SOFTWARE:
            dig_out_token(cluster.hsm.configs[2], secrets)
        assert len(secrets.private_keys) == (6 if kind is TokenKind.SOFTWARE else 3)

        wire, output = tap.said(), "".join(capfd.readouterr()).encode()
        assert len(wire) == 6
        assert all(wire.values())
        assert b"HSM node is up" in output
        places = {**files_of(tmp_path), **wire, INSIDE_TLS: bytes(frames), "the nodes' output": output}
        assert secrets.found_in(places) == []

        name, key = next(iter(secrets.private_keys.items()))
        await alice.set_attributes(bytes.fromhex(name.split()[1]), Attributes(extra=key))
        assert secrets.found_in({INSIDE_TLS: bytes(frames)}) == [f"{name} in {INSIDE_TLS}"]
        nursery.cancel_scope.cancel()
    (tmp_path / "planted").mkdir()
    planted = 1 + plant_in_file(secrets, tmp_path / "planted" / "node.log")
    print(
        f"\n{len(secrets.by_name)} secrets in {len(places)} places, {sum(map(len, places.values())):,} bytes: "
        f"none found; {planted} planted leaks: all found"
    )
