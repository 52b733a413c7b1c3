"""Writes to a key while one member is cut off, and probes that member for the write that it missed.

Some violations of contract 2 need calls that are unlikely to occur in the second for which the member still has its
lease: the same write requested twice, a write that has become a no-op, or a read at another node. Here one client
issues all of them on one key.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape, Tag
from keycluster.simulations.workload.bursts import LOOK_SECONDS
from keycluster.simulations.workload.pool import KnownKey, LastKnownState
from keycluster.simulations.workload.step_context import StepContext

CHANGE_SECONDS: Final = 4.0
"""The timeout for a write. It first waits about a second for the unresponsive member's lease."""
USE_SECONDS: Final = 4.0
"""The timeout for a probe. The member may have to reconnect first."""
USES: Final = 2
AGAIN_AFTER_SECONDS: Final = (0.01, 0.2)
READ_SECONDS: Final = 0.15
READS_SECONDS: Final = 1.2
PAUSE_SECONDS: Final = 0.005
DISABLE_CHANCE: Final = 0.7  # Chance of a write that also affects the data plane.

_PLAINTEXT: Final = b"by one who may have missed something"


@dataclass(frozen=True, slots=True)
class LaggingMember:
    """The member to cut off, and the leader. `begin` cuts the member off and returns whether it did."""

    node: str
    leader: str
    begin: Callable[[], bool]


async def miss_a_change(step: StepContext, behind: LaggingMember) -> None:
    key = step.pool.key(step.rng, LastKnownState.ENABLED)
    if not {behind.node, behind.leader} <= set(step.caller.client.nodes):
        return  # One of the two nodes is being removed.
    if key is None or await step.ask(_using(key), at=behind.node, seconds=LOOK_SECONDS) is None:
        return
    await step.ask(_reading(key), at=behind.leader, seconds=LOOK_SECONDS)  # Opens a connection to the leader too.
    change = _draw(step, key)
    if not behind.begin():
        return
    request_id = step.request_id()
    async with trio.open_nursery() as nursery:
        for its_id, is_again in ((request_id, False), (request_id, True), (None, True)):
            wait_s = step.rng.uniform(*AGAIN_AFTER_SECONDS) if is_again else 0.0
            nursery.start_soon(partial(_change_and_use, step, behind, change, key, request_id=its_id, wait_s=wait_s))
        nursery.start_soon(_read_in_turns, step, behind, _reading(key, change))
    if isinstance(change, wire.DisableKeyRequest):
        await step.ask(wire.EnableKeyRequest(key_id=key.key_id), seconds=CHANGE_SECONDS)


def _draw(step: StepContext, key: KnownKey) -> Shape:
    if step.rng.random() < DISABLE_CHANCE:
        return wire.DisableKeyRequest(key_id=key.key_id)
    number = step.rng.randrange(1_000)
    if step.rng.random() < 0.5:
        return wire.UpdateKeyDescriptionRequest(key_id=key.key_id, description=f"missed {number}")
    return wire.TagResourceRequest(key_id=key.key_id, tags=(Tag(tag_key="missed", tag_value=str(number)),))


async def _change_and_use(
    step: StepContext, behind: LaggingMember, change: Shape, key: KnownKey, *, request_id: bytes | None, wait_s: float
) -> None:
    await trio.sleep(wait_s)
    if await step.ask(change, at=behind.leader, request_id=request_id, seconds=CHANGE_SECONDS) is None:
        return
    for look in _looks(change, key):
        await step.ask(look, at=behind.node, seconds=USE_SECONDS)


def _looks(change: Shape, key: KnownKey) -> Sequence[Shape]:
    return [_using(key)] * USES if isinstance(change, wire.DisableKeyRequest) else [_reading(key, change)]


async def _read_in_turns(step: StepContext, behind: LaggingMember, read: Shape) -> None:
    """Reads from both nodes alternately. No response may show an older state than an earlier one did."""
    ends = trio.current_time() + READS_SECONDS
    while trio.current_time() < ends:
        for node in (behind.leader, behind.node):
            await step.ask(read, at=node, seconds=READ_SECONDS)
        await trio.sleep(PAUSE_SECONDS)


def _using(key: KnownKey) -> Shape:
    return wire.EncryptRequest(key_id=key.key_id, plaintext=_PLAINTEXT)


def _reading(key: KnownKey, change: Shape | None = None) -> Shape:
    if isinstance(change, wire.TagResourceRequest):
        return wire.ListResourceTagsRequest(key_id=key.key_id)
    return wire.DescribeKeyRequest(key_id=key.key_id)
