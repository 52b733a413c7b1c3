"""Keys in custom key stores, used through both APIs with real HSM nodes in this process."""

from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from keycluster.cluster.wire.frames import Reply, decode_failure, encode_requests
from keycluster.cluster.wire.operations import (
    CreateKeyRequest,
    CreateKeyResponse,
    EncryptRequest,
    EncryptResponse,
    GenerateRandomRequest,
    GenerateRandomResponse,
    ReEncryptRequest,
    ReEncryptResponse,
)
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT
from keycluster.node.hsm.state.log_files import read_frames
from keycluster.node.hsm.state.secrets import LOG_FOLDER
from keycluster.node.kms.audit.spool import Judged
from keycluster.node.kms.serving.key_stores.member_link import HOPEFUL
from keycluster.node.kms.serving.key_stores.refusals import UNREACHABLE_TEXT
from tests.support.node.kms.serving.api.aws_clients import boto, real_time, served
from tests.support.node.kms.serving.api.region import Client
from tests.support.node.kms.serving.key_stores.region_with_store import STORE, RegionWithStore, region_with_store

NEW_KEY = CreateKeyRequest(origin="AWS_CLOUDHSM", custom_key_store_id=STORE)


@pytest.mark.slow
async def test_both_apis_use_store_keys_as_any_other(tmp_path: Path) -> None:
    """Each operation that uses a key, a new key, and the id by which HSMs and trail have a request in common."""
    async with region_with_store(tmp_path) as region, region.native() as client, served(region) as url:
        real_time(region)
        made = await client.ask_for("CreateKey", NEW_KEY, CreateKeyResponse, request_id=b"r" * 16)
        again = await client.ask_for("CreateKey", NEW_KEY, CreateKeyResponse, request_id=b"r" * 16)
        assert made == again
        key = made.key_metadata.key_id
        sealed = await client.ask_for("Encrypt", EncryptRequest(key_id=key, plaintext=b"a secret"), EncryptResponse)
        moved = await client.ask_for(
            "ReEncrypt",
            ReEncryptRequest(ciphertext_blob=sealed.ciphertext_blob, destination_key_id=region.own.key_id),
            ReEncryptResponse,
        )
        bytes_of_hsm = GenerateRandomRequest(number_of_bytes=32, custom_key_store_id=STORE)
        assert len((await client.ask_for("GenerateRandom", bytes_of_hsm, GenerateRandomResponse)).plaintext) == 32

        def use(kms: Any) -> str:
            assert kms.decrypt(CiphertextBlob=moved.ciphertext_blob)["Plaintext"] == b"a secret"
            data_key = kms.generate_data_key(KeyId=key, KeySpec="AES_256", EncryptionContext={"a": "b"})
            blob, context = data_key["CiphertextBlob"], {"a": "b"}
            opened = kms.decrypt(CiphertextBlob=blob, EncryptionContext=context)
            assert opened["Plaintext"] == data_key["Plaintext"]
            with pytest.raises(kms.exceptions.InvalidCiphertextException):
                kms.decrypt(CiphertextBlob=blob)
            described = kms.describe_custom_key_stores(CustomKeyStoreId=STORE)
            assert described["CustomKeyStores"][0]["ConnectionState"] == "CONNECTED"
            assert UUID(described["ResponseMetadata"]["RequestId"]).version == 4  # A random one: no HSM was asked.
            return str(opened["ResponseMetadata"]["RequestId"])

        request_id = await trio.to_thread.run_sync(use, boto(url))
        assert request_id in [record.request_id for record in region.spool.records]
        assert request_id.replace("-", "") in ids_in_hsm_logs(region)


def ids_in_hsm_logs(region: RegionWithStore) -> set[str]:
    """Returns the ids of the KMS requests in the HSMs' audit logs."""
    files = [file for config in region.cluster.configs for file in (config.data / LOG_FOLDER).iterdir()]
    frames = [frame for file in files for frame in read_frames(file.read_bytes())]
    return {entry.request_id for frame in frames for entry in frame.entries if entry.operation == "Decrypt"}


class Load:
    """64 calls in flight on one connection, of which every fourth is for a key of the region."""

    def __init__(self, region: RegionWithStore, client: Client) -> None:
        self.region = region
        self.client = client
        self.request = EncryptRequest(key_id=region.key.key_id, plaintext=b"x" * 100)

    async def send(self, *, deadline_ms: int = 10_000) -> dict[int, bool]:
        """Whether each call needs HSMs, by its number."""
        is_in_store = {}
        requests = []
        for place in range(64):
            request = self.request if place % 4 else replace(self.request, key_id=self.region.own.key_id)
            requests.append(self.client.request("Encrypt", request, deadline_ms=deadline_ms))
            is_in_store[requests[-1].id] = bool(place % 4)
        await self.client.send(encode_requests(requests))
        return is_in_store

    async def round(self, *, store_waits: bool = False, **fields: Any) -> tuple[float, float, set[str]]:
        """Returns the time taken by regular keys and by the store's keys, and the errors of the latter.

        If `store_waits`, regular keys must get their responses first. Otherwise a busy node, which splits the batch,
        may send others in between.
        """
        began = trio.current_time()
        is_in_store = await self.send(**fields)
        own, of_store = {}, {}
        while len(own) < 16:
            for number, reply in (await self.client.replies(1)).items():
                (of_store if is_in_store[number] else own)[number] = reply
        assert not errors_of(own)
        assert not (store_waits and of_store)
        own_s = trio.current_time() - began
        errors = errors_of(of_store | await self.client.replies(48 - len(of_store)))
        return own_s, trio.current_time() - began, errors


def errors_of(replies: dict[int, Reply[Any]]) -> set[str]:
    return {decode_failure(reply.body).message for reply in replies.values() if reply.failed}


@pytest.mark.slow
async def test_hsms_die_and_hang_under_load(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The other HSM takes over. With none left, requests fail immediately. Regular keys never wait."""
    figures = {}
    async with region_with_store(tmp_path) as region, region.native() as client:
        load = Load(region, client)
        figures["both HSMs"] = await load.round()

        began = trio.current_time()
        await load.send()
        await region.cluster.stop(0)  # In this node's AZ: it was asked.
        assert errors_of(await client.replies(64)) == set()
        figures["one killed"] = (0.0, trio.current_time() - began, set())
        refusal = await client.fail("CreateKey", NEW_KEY)  # It would be in one AZ alone.
        assert refusal.code == "CloudHsmClusterInvalidConfigurationException"

        await region.cluster.start(0)
        await region.until_ready()
        region.relays[0].stall()
        figures["one hangs"] = await load.round()
        figures["one has hung"] = await load.round()

        region.relays[1].stall()
        figures["both hang"] = await load.round(store_waits=True)
        # The round can end by its deadline just before the second link times out, and the next would wait for that.
        await region.cluster.until(lambda: all(hsm.state not in HOPEFUL for hsm in region.key_stores.statistics()))
        figures["both have hung"] = await load.round()
        assert [hsm.asked for hsm in region.key_stores.statistics()] == [0, 0]
        region.relays[0].go_on()
        await region.until_ready(1)
        figures["one is back"] = await load.round()
    with capsys.disabled():
        for name, (own_s, store_s, _) in figures.items():
            print(f"\n{name}: own keys {own_s:.3f} s, store keys {store_s:.3f} s", end="")
    refused = {name for name, (_, _, errors) in figures.items() if errors}
    assert refused == {"both hang", "both have hung"}
    assert figures["both have hung"][2] == {UNREACHABLE_TEXT}
    own_s, store_s, _ = figures["both have hung"]
    assert store_s - own_s < 0.5  # A busy machine may hold up both.


@pytest.mark.slow
async def test_nothing_leaves_once_the_store_is_disconnected(tmp_path: Path) -> None:
    """This includes requests in progress at the HSMs, and results whose audit record isn't durable yet."""
    async with region_with_store(tmp_path) as region, region.native() as client:
        load = Load(region, client)
        waiting: list[Judged] = []
        region.spool.when_kept = lambda then, **_: waiting.append(then)
        await client.send(encode_requests([client.request("Encrypt", load.request)]))
        await region.cluster.until(lambda: bool(waiting))
        region.disconnect()
        del region.spool.when_kept
        waiting.pop()("")
        assert errors_of(await client.replies(1)) == {f"Custom key store {STORE} is not connected."}
        assert region.spool.records[-1].error == ""  # The key was used, so the audit record stays.

        region.set_state()
        await region.until_ready()
        assert (await load.round())[2] == set()
        for relay in region.relays:
            relay.stall()
        await load.send()
        await client.replies(16)
        await trio.testing.wait_all_tasks_blocked()  # A pause may have left some requests for a later batch.
        region.disconnect()
        [error] = errors_of(await client.replies(48))
        assert error.endswith(f"{region.key.key_id} is unavailable.")
        assert region.key_stores.statistics() == ()


@pytest.mark.slow
async def test_each_call_has_its_own_deadline(tmp_path: Path) -> None:
    """Calls that can't wait for a hanging HSM get a response in time. The others move on to the next HSM."""
    async with region_with_store(tmp_path) as region, region.native() as client:
        region.relays[0].stall()
        request = EncryptRequest(key_id=region.key.key_id, plaintext=b"x")
        calls = [client.request("Encrypt", request, deadline_ms=ms) for ms in (100, 8_000, 200, 8_000)]
        await client.send(encode_requests(calls))
        hurried = await client.replies(2)  # They come first.
        assert hurried.keys() == {calls[0].id, calls[2].id}
        assert errors_of(hurried) == {THROTTLED_TEXT}
        assert errors_of(await client.replies(2)) == set()
