"""Clients that encrypt as fast as they can, so that a run of a few minutes has a hundred thousand responses.

Their calls don't affect other clients and aren't in the history, but they are checked against the audit trail.
"""

from functools import partial
from typing import Final

import trio

from keycluster.client.errors import KeyclusterError, KmsError
from keycluster.cluster.wire.operations import EncryptRequest
from keycluster.simulations.torture.clients import LIFE_SECONDS, TortureClient
from keycluster.simulations.workload.step_context import Caller
from keycluster.simulations.workload.workload import Workload

IN_FLIGHT: Final = 16
CALL_SECONDS: Final = 5.0
PAUSE_S: Final = 0.1
"""The pause after a call without a response, and while there is no key."""


async def put_load(client: TortureClient, workload: Workload) -> None:
    """Runs one client session after another until the workload stops."""
    while not workload.is_over:
        await client.live(partial(_encrypt, client, workload))
        await trio.sleep(PAUSE_S)


async def _encrypt(client: TortureClient, workload: Workload, caller: Caller) -> None:
    ends = trio.current_time() + client.rng.uniform(*LIFE_SECONDS)

    async def call_again_and_again() -> None:
        while not workload.is_over and trio.current_time() < ends:
            keys = workload.shared.pool.keys
            try:
                if keys:
                    request = EncryptRequest(key_id=client.rng.choice(keys).key_id, plaintext=b"one of many")
                    await caller.client.ask(request, at=None, seconds=CALL_SECONDS)
                    continue
            except KeyclusterError as error:
                if isinstance(error, KmsError) and not error.retryable:  # The key may be disabled.
                    continue
            await trio.sleep(PAUSE_S)

    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(call_again_and_again)
