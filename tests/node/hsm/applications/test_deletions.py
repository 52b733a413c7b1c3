"""Deletions and revocations of shares: when they succeed, how they are repeated, and what outlives them."""

import re
from pathlib import Path

import pytest
import trio

from keycluster.cli.main import main
from keycluster.cluster.wire.hsm import HsmCode
from keycluster.cluster.wire.hsm_applications import Attributes, DeleteCryptoUser
from keycluster.cluster.wire.hsm_mechanisms import KeyType, Usage
from keycluster.node.hsm.state.objects import Account
from tests.support.node.hsm.applications import PASSWORD, application_cluster, certificate_of, code_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_polls")]

TLS = Attributes("tls", b"\1")


@pytest.mark.virtual_time
async def test_no_interface_gets_success_for_a_revocation_with_one_copy(tmp_path: Path) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, keys, kmip = await cluster.user("alice"), cluster.hsm.running[0].application_keys, Account("kmip/db")
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, TLS)
        await alice.share(key.name, kmip.name)
        await cluster.hsm.cut(0, 1)
        assert await code_of(keys.share(kmip, key.name, kmip, is_shared=False)) is HsmCode.TOO_FEW_COPIES
        assert await code_of(keys.delete(Account("alice", 1), key.name)) is HsmCode.TOO_FEW_COPIES


@pytest.mark.parametrize(("user", "verb", "count"), [("alice", "delete", 2), ("bob", "unshare", 1)])
async def test_the_advised_repetition_works(tmp_path: Path, capsys, user: str, verb: str, count: int) -> None:
    async with application_cluster(tmp_path) as cluster:
        alice, _ = await cluster.user("alice"), await cluster.user("bob")
        key = await alice.generate_key(KeyType.P256, Usage.SIGN, TLS)
        await alice.store_certificate(certificate_of(key), TLS)
        await alice.share(key.name, "bob")
        (tmp_path / "password").write_text(PASSWORD)
        login = ["--credentials", str(cluster.credentials(user)), "--password-file", str(tmp_path / "password")]

        async def run(wanted):
            return await trio.to_thread.run_sync(main, ["hsm", "key", verb, wanted, *login])

        await cluster.hsm.stop(1)
        assert await run("tls") == 1
        names = re.findall(f"hsm key {verb} ([0-9a-f]{{32}})", capsys.readouterr().err)
        assert len(names) == count
        assert await run(names[0]) == 1
        assert "isn't durable yet" in capsys.readouterr().err
        await cluster.hsm.start(1)
        await cluster.hsm.until_all_serve()
        assert [await run(name) for name in names] == [0] * count
        assert await run("0" * 32) == 1


@pytest.mark.virtual_time
async def test_a_key_that_is_being_generated_does_not_outlive_its_user(tmp_path: Path, monkeypatch) -> None:
    async with application_cluster(tmp_path) as cluster:
        web, node = await cluster.user("web", places=[0]), cluster.hsm.running[0]
        generate = node.token.make_application_key

        async def generate_during_deletion(key_type):
            await cluster.as_officer(DeleteCryptoUser("web", with_objects=True), 1)
            return await generate(key_type)

        monkeypatch.setattr(node.token, "make_application_key", generate_during_deletion)
        assert await code_of(web.generate_key(KeyType.P256, Usage.SIGN, TLS)) is HsmCode.USER_NOT_FOUND
        for each in cluster.hsm.running.values():
            assert not await each.token.application_keys()
