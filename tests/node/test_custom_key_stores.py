"""Custom key stores in a region of two whole nodes, with two whole HSM nodes, all in this process."""

from pathlib import Path

import pytest
import trio

from keycluster.cluster.wire import operations as wire
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.key_stores.whole_nodes import ask, connect, create_store
from tests.support.node.region_in_process import RegionInProcess, region_in_process

IN_FLIGHT = 8  # At each node.


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_disconnected_store_gives_nothing_at_any_node(tmp_path: Path) -> None:
    """Contract 2, under load: a key created at one node works at the other immediately, and no call that completes
    after Disconnect has returned decrypts anything. Keys work again after the next Connect."""
    answers: list[tuple[str, bool]] = []
    is_over = False

    async def use(region: RegionInProcess, name: str, blob: bytes) -> None:
        while not is_over:
            answer = await ask(region, name, "Decrypt", wire.DecryptRequest(ciphertext_blob=blob))
            answers.append((answer if isinstance(answer, str) else "decrypted", is_disconnected))
            await trio.lowlevel.checkpoint()

    async with hsm_cluster(tmp_path / "hsms") as cluster, region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b")
        await region.all_serve()
        store = await create_store(region, cluster)
        created = wire.CreateKeyRequest(origin="AWS_CLOUDHSM", custom_key_store_id=store)
        key = (await ask(region, "n0", "CreateKey", created)).key_metadata.key_id
        sealed = await ask(region, "n1", "Encrypt", wire.EncryptRequest(key_id=key, plaintext=b"x"))

        is_disconnected = False
        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1") * IN_FLIGHT:
                nursery.start_soon(use, region, name, sealed.ciphertext_blob)
            await cluster.until(lambda: len(answers) > 200)
            disconnect = wire.DisconnectCustomKeyStoreRequest(custom_key_store_id=store)
            assert not isinstance(await ask(region, "n0", "DisconnectCustomKeyStore", disconnect), str)
            is_disconnected, count = True, len(answers)
            await cluster.until(lambda: len(answers) > count + 100)
            is_over = True
        assert {code for code, after in answers if after} == {"KMSInvalidStateException"}
        assert ("decrypted", False) in answers

        await connect(region, store)
        for name in ("n0", "n1"):
            opened = await ask(region, name, "Decrypt", wire.DecryptRequest(ciphertext_blob=sealed.ciphertext_blob))
            assert opened.plaintext == b"x"
