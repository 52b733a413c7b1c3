"""Opening and closing a KeyClient from different tasks, and using it from the wrong event loop."""

import anyio
import pytest

from keycluster import DataKeyCacheLimits, KeyClient, errors
from tests.support.client.loops import run_on


def test_one_task_opens_and_another_closes(run, region_of):
    async def body():
        async with region_of(1) as region:
            client = region.client()
            for _ in range(2):
                async with anyio.create_task_group() as startup:
                    startup.start_soon(client.open)
                await client.encrypt(key_id="k", plaintext=b"x")
                async with anyio.create_task_group() as shutdown:
                    shutdown.start_soon(client.aclose)
                assert not client.statistics()[0].is_connected
                with pytest.raises(errors.ClientClosed):
                    await client.encrypt(key_id="k", plaintext=b"x")
            await client.aclose()

    run(body)


@pytest.mark.parametrize("other_backend", ["trio", "asyncio"])
def test_another_event_loop_is_rejected(run, region_of, other_backend):
    async def body():
        limits = DataKeyCacheLimits(seconds_max=60)
        async with region_of(1) as region, KeyClient(region.endpoints(), data_key_cache=limits) as client:
            for use in (
                lambda: client.encrypt(key_id="k", plaintext=b"x"),
                lambda: client.decrypt_text(""),
                client.aclose,
            ):
                with pytest.raises(errors.WrongEventLoop, match="SyncKeyClient"):
                    await anyio.to_thread.run_sync(run_on, other_backend, use)
            await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


@pytest.mark.parametrize("other_backend", ["trio", "asyncio"])
def test_client_stops_with_its_event_loop(run, region_of, other_backend):
    async def body():
        async with region_of(1) as region:
            client = region.client()
            await anyio.to_thread.run_sync(run_on, other_backend, client.open)
            with pytest.raises(errors.ClientClosed, match="has shut down"):
                await client.encrypt(key_id="k", plaintext=b"x")
            async with client:
                await client.encrypt(key_id="k", plaintext=b"x")

    run(body)


def test_failed_background_task_is_raised_on_close(run, region_of):
    async def fail():
        raise ZeroDivisionError

    async def body():
        async with region_of(1) as region:
            client = region.client()
            await client.open()
            client._region.start_soon(fail)
            with pytest.raises(errors.ClientClosed):  # noqa: PT012
                while True:
                    await client.encrypt(key_id="k", plaintext=b"x")
            with pytest.raises(ExceptionGroup) as raised:
                await client.aclose()
            assert raised.group_contains(ZeroDivisionError)

    run(body)
