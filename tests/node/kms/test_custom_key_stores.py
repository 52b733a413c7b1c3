"""Custom key stores in a region of two whole nodes, with two whole HSM nodes, all in this process."""

from pathlib import Path

import pytest
import trio

from keycluster.cluster.schema.key_stores.records import hsm_key_name
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.key_materials import (
    DisableKeyMaterialRequest,
    EnableKeyMaterialRequest,
    ListKeyMaterialsRequest,
)
from keycluster.node.kms.audit.recorder import AuditRecorder
from tests.support.node.hsm.cluster_in_process import hsm_cluster
from tests.support.node.hsm.custody import back_up, rotate, set_recovery_key
from tests.support.node.kms.region_in_process import RegionInProcess, region_in_process
from tests.support.node.kms.serving.key_stores.whole_nodes import ask, connect, create_store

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


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_each_response_and_record_names_the_material_that_the_hsm_used(tmp_path: Path, monkeypatch) -> None:
    async with hsm_cluster(tmp_path / "hsms") as cluster, region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b")
        await region.all_serve()
        await set_recovery_key(cluster.officer, cluster)
        created = wire.CreateKeyRequest(origin="AWS_CLOUDHSM", custom_key_store_id=await create_store(region, cluster))
        key = (await ask(region, "n0", "CreateKey", created)).key_metadata.key_id
        records, put = [], AuditRecorder._put
        monkeypatch.setattr(
            AuditRecorder, "_put", lambda self, *given: (records.append(given[0]), put(self, *given))[1]
        )

        blobs = {}
        for _ in range(3):
            found = set()
            for node in ("n0", "n1"):  # Each prefers the HSM in its own AZ.
                blob = (
                    await ask(region, node, "Encrypt", wire.EncryptRequest(key_id=key, plaintext=b"x"))
                ).ciphertext_blob
                recorded = next(each.material for each in reversed(records) if each.operation == "Encrypt")
                found.add(current := key_material_id(key, recorded))
                blobs[blob] = current
                for name in ("GenerateDataKey", "GenerateDataKeyWithoutPlaintext"):
                    request = getattr(wire, f"{name}Request")(key_id=key, key_spec="AES_256")
                    found.add((await ask(region, node, name, request)).key_material_id)
                for blob, material in blobs.items():
                    opened = await ask(region, node, "Decrypt", wire.DecryptRequest(ciphertext_blob=blob))
                    moved = await ask(
                        region, node, "ReEncrypt", wire.ReEncryptRequest(ciphertext_blob=blob, destination_key_id=key)
                    )
                    assert opened.key_material_id == moved.source_key_material_id == material
                    found.add(moved.destination_key_material_id)
            assert found == {current}
            await rotate(cluster)
            await back_up(cluster)
        materials = list(dict.fromkeys(blobs.values()))
        assert len(materials) == 3
        assert materials[0] == key_material_id(key, hsm_key_name(key)), "as in the responses of older nodes and HSMs"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_an_hsms_old_materials_can_be_disabled(tmp_path: Path) -> None:
    async with hsm_cluster(tmp_path / "hsms") as cluster, region_in_process(tmp_path) as region:
        await region.found("n0")
        await region.join("n1", az="b")
        await region.all_serve()
        await set_recovery_key(cluster.officer, cluster)
        created = wire.CreateKeyRequest(origin="AWS_CLOUDHSM", custom_key_store_id=await create_store(region, cluster))
        key = (await ask(region, "n0", "CreateKey", created)).key_metadata.key_id
        made = []
        for number in range(3):
            if number:
                await rotate(cluster)
                await back_up(cluster)
            request = wire.GenerateDataKeyRequest(key_id=key, key_spec="AES_256")
            made.append(await ask(region, "n0", "GenerateDataKey", request))
        ids = [one.key_material_id for one in made]

        async def disable(material_id, **fields):
            request = DisableKeyMaterialRequest(key_id=key, key_material_id=material_id, **fields)
            return await ask(region, "n0", "DisableKeyMaterial", request)

        async def decrypting():
            requests = [wire.DecryptRequest(ciphertext_blob=one.ciphertext_blob) for one in made]
            answers = [[await ask(region, node, "Decrypt", one) for one in requests] for node in ("n0", "n1")]
            assert answers[0] == answers[1]
            return [answer != "KMSInvalidStateException" for answer in answers[0]]

        listed = (await ask(region, "n0", "ListKeyMaterials", ListKeyMaterialsRequest(key_id=key))).materials
        assert [(one.key_material_id, one.key_material_state, one.last_use.operation) for one in listed] == [
            (one, "CURRENT" if one == ids[-1] else "NON_CURRENT", "GenerateDataKey") for one in ids
        ]
        assert await disable(ids[2], accept_recent_use=True) == "KMSInvalidStateException"
        assert await disable("0" * 64, accept_recent_use=True) == "NotFoundException"
        assert await disable(ids[1]) == "ConflictException"
        for old in (0, 1):
            await disable(ids[old], accept_recent_use=True)
            assert await decrypting() == [number != old for number in range(3)]
            await ask(region, "n1", "EnableKeyMaterial", EnableKeyMaterialRequest(key_id=key, key_material_id=ids[old]))
        assert await decrypting() == [True] * 3
