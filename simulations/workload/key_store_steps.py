"""Creates keys in the account's custom key store, or disconnects the store, probes whether any node still uses it, and
reconnects it."""

from collections.abc import Sequence
from typing import Final

from keycluster.cluster.schema.key_stores.records import AWS_CLOUDHSM
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape
from keycluster.simulations.workload.bursts import look_everywhere
from keycluster.simulations.workload.step_context import StepContext, StepFunction

NEW_KEY_CHANCE: Final = 0.5
"""Chance of creating a key, even if there are enough. Most other keys are created in a run's first seconds, before any
HSM has failed."""
LEFT_OFF_CHANCE: Final = 0.2
"""Chance that the store isn't reconnected immediately."""


async def key_store(step: StepContext) -> None:
    """Creates a key in the custom key store, or disconnects and reconnects it. Does nothing if the account has no
    store."""
    store = step.pool.key_store
    if not store:
        return
    if step.rng.random() < NEW_KEY_CHANCE:
        await step.ask(wire.CreateKeyRequest(origin=AWS_CLOUDHSM, custom_key_store_id=store), at=step.node())
        return
    told = await step.ask(wire.DescribeCustomKeyStoresRequest(custom_key_store_id=store), at=step.node())
    if not isinstance(told, wire.DescribeCustomKeyStoresResponse) or not told.custom_key_stores:
        return
    if told.custom_key_stores[0].connection_state != "DISCONNECTED":
        gone = await step.ask(wire.DisconnectCustomKeyStoreRequest(custom_key_store_id=store), at=step.node())
        uses = _uses(step)
        if gone is not None and uses:
            await look_everywhere(step, uses)
        if step.rng.random() < LEFT_OFF_CHANCE:
            return
    await step.ask(wire.ConnectCustomKeyStoreRequest(custom_key_store_id=store), at=step.node())


def _uses(step: StepContext) -> Sequence[Shape]:
    """Requests that need the store's HSMs."""
    keys = [key.key_id for key in step.pool.keys if key.store]
    blobs = [known for known in step.pool.blobs if known.key_id in keys][-len(keys) :]
    return (
        *(wire.EncryptRequest(key_id=key, plaintext=b"disconnected") for key in keys),
        *(wire.DecryptRequest(ciphertext_blob=one.blob, encryption_context=one.context) for one in blobs),
    )


KEY_STORE_STEPS: Final[dict[str, StepFunction]] = {"key_store": key_store}
