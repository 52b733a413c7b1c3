"""A key rotation, observed at all nodes while it is in progress."""

from contextlib import suppress

import pytest
import trio

from keycluster.cluster.wire.errors import KeyUnavailableException
from keycluster.cluster.wire.operations import (
    CreateKeyRequest,
    CreateKeyResponse,
    DecryptRequest,
    DecryptResponse,
    EncryptRequest,
    GenerateDataKeyRequest,
    GenerateDataKeyResponse,
    RotateKeyOnDemandRequest,
)
from keycluster.simulations.region.clients import SimClient
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.workload.step_context import Caller
from tests.support.simulations.region.clients import used, world_of
from tests.support.simulations.region.quiet_region import in_region


@pytest.mark.slow
def test_ciphertext_opens_at_a_node_that_has_not_heard_of_the_rotation() -> None:
    """At every moment of a rotation, every serving node can decrypt any ciphertext that a node has returned."""

    async def body(region: SimRegion) -> None:
        leader = region.leader()
        assert leader is not None
        late, other = [name for name in sorted(region.nodes) if name != leader.name][:2]

        async def use(caller: Caller) -> None:
            ask = caller.client.ask
            made, _ = await ask(CreateKeyRequest(), at=None, seconds=5, request_id=bytes(16))
            assert isinstance(made, CreateKeyResponse)
            key = made.key_metadata.key_id
            await ask(EncryptRequest(key_id=key, plaintext=b"x"), at=late, seconds=5)  # This opens a connection.
            region.network.links.clog(leader.name, late)

            async def rotate() -> None:
                request = RotateKeyOnDemandRequest(key_id=key)
                await ask(request, at=leader.name, seconds=3, request_id=b"1" * 16)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(rotate)
                materials: set[str | None] = set()
                while len(materials) < 2:
                    blob, _ = await ask(GenerateDataKeyRequest(key_id=key, key_spec="AES_256"), at=other, seconds=5)
                    assert isinstance(blob, GenerateDataKeyResponse)
                    materials.add(blob.key_material_id)
                    with suppress(KeyUnavailableException):  # It rejects calls once its lease has expired.
                        opening = DecryptRequest(ciphertext_blob=blob.ciphertext_blob)
                        opened, _ = await ask(opening, at=late, seconds=1)
                        assert isinstance(opened, DecryptResponse)
                        assert opened.plaintext == blob.plaintext

        await used(SimClient("c0", world_of(region)), use)

    in_region(body)
