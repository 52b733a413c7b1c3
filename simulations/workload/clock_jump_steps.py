"""Retries a write with the same request id after all wall clocks have jumped.

The region must not expire request ids by wall-clock time. The clocks jump either while the write is in flight and its
client is retrying, or between the response and a repeat.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.operations import Shape
from keycluster.simulations.workload.bursts import LOOK_SECONDS
from keycluster.simulations.workload.control_steps import draw_planned_change
from keycluster.simulations.workload.pool import LastKnownState
from keycluster.simulations.workload.step_context import StepContext

CHANGE_SECONDS: Final = 4.0
UNDER_WAY_SECONDS: Final = 0.02
"""The longest delay from sending a write to the jump. A write takes a few round trips and syncs, so some jumps come
before it is in any log and some after its response."""
AGAIN_AFTER_SECONDS: Final = ((0.0, 0.0), (0.1, 0.6))
"""The range of the pause before each repeat. The leader learns the other clocks from lease requests, four times a
second. Until then, cluster time is unaffected by the jump."""
DISABLE_CHANCE: Final = 0.5  # Chance that the write is undone before the jump, which exposes a second execution.
UNANSWERED_CHANCE: Final = 0.5

_PLAINTEXT: Final = b"by one whose key was enabled again"


@dataclass(frozen=True, slots=True)
class LeapAhead:
    """A pending clock jump, forwards or backwards."""

    begin: Callable[[], bool]
    """Triggers the jump, and returns whether it happened."""
    break_connections: Callable[[], None]
    """Breaks the calling client's connections."""


async def ask_across(step: StepContext, leap: LeapAhead) -> None:
    change = _draw(step)
    if change is None:
        return
    request_id = step.request_id()
    ask = partial(step.ask, change, request_id=request_id, seconds=CHANGE_SECONDS)
    if step.rng.random() < UNANSWERED_CHANCE:
        has_leapt = await _leap_while_unanswered(step, ask, leap)
    else:
        await ask()
        if isinstance(change, wire.DisableKeyRequest):
            await step.ask(wire.EnableKeyRequest(key_id=change.key_id), seconds=CHANGE_SECONDS)
        has_leapt = leap.begin()
    if not has_leapt:
        return
    for seconds in AGAIN_AFTER_SECONDS:
        await trio.sleep(step.rng.uniform(*seconds))
        node = step.rng.choice(step.caller.client.nodes)
        await step.ask(change, at=node, request_id=request_id, seconds=CHANGE_SECONDS)
    if isinstance(change, wire.DisableKeyRequest):
        using = wire.EncryptRequest(key_id=change.key_id, plaintext=_PLAINTEXT)
        await step.ask(using, seconds=LOOK_SECONDS)
        await step.ask(wire.EnableKeyRequest(key_id=change.key_id), seconds=CHANGE_SECONDS)


async def _leap_while_unanswered(step: StepContext, ask: Callable[[], Awaitable[object]], leap: LeapAhead) -> bool:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.sleep(step.rng.uniform(0.0, UNDER_WAY_SECONDS))
        has_leapt = leap.begin()
        if has_leapt:
            leap.break_connections()
    return has_leapt


def _draw(step: StepContext) -> Shape | None:
    key = step.pool.key(step.rng, LastKnownState.ENABLED)
    if key is not None and step.rng.random() < DISABLE_CHANCE:
        return wire.DisableKeyRequest(key_id=key.key_id)
    return draw_planned_change(step)
