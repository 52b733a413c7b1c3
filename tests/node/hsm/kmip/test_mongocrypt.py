"""MongoDB's client-side encryption uses an HSM node as its key provider."""

from pathlib import Path
from typing import Any

import pytest
from pymongocrypt.errors import MongoCryptError

from tests.support.mongo_driver import MongoDriver
from tests.support.node.hsm.kmip.kmip_cluster import Files, in_thread, kmip_cluster


def encrypt_and_decrypt(files: Files, port: int, master_key: dict[str, Any]) -> None:
    driver, settings = MongoDriver(files.context()), {"endpoint": f"127.0.0.1:{port}"}
    driver.encrypt_and_decrypt("kmip", settings, driver.make_data_key("kmip", settings, master_key))


@pytest.mark.slow
async def test_as_key_provider(tmp_path: Path) -> None:
    """With a secret that it gets from the node, and with a key that encrypts in the node alone (`delegated`)."""
    async with kmip_cluster(tmp_path) as cluster:
        files, port = cluster.certify("kmip/mongo"), cluster.port(0)
        await in_thread(encrypt_and_decrypt, files, port, {})
        await in_thread(encrypt_and_decrypt, files, port, {"delegated": True})
        with pytest.raises(MongoCryptError, match="there is no such object"):
            await in_thread(encrypt_and_decrypt, files, port, {"keyId": "unknown"})
        entries = [entry for entry in await cluster.log(0) if entry.client == "kmip/mongo"]
        operations = {"Register", "Activate", "Get", "Create", "Encrypt", "Decrypt"}
        assert {entry.operation for entry in entries} == {f"KMIP {operation}" for operation in operations}
        assert [entry.outcome for entry in entries if entry.outcome] == ["ItemNotFound"]
