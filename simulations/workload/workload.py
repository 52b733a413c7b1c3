"""Runs many clients that use a few keys at a given rate until they are stopped, and the final calls of a run."""

import math
import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from keycluster.cluster.wire import operations as wire
from keycluster.simulations.workload.access_steps import ACCESS_STEPS
from keycluster.simulations.workload.bursts import BURST_STEPS, LOOK_SECONDS
from keycluster.simulations.workload.control_steps import CONTROL_STEPS
from keycluster.simulations.workload.cross_account_steps import TRESPASSES
from keycluster.simulations.workload.crowds import CROWD_STEPS, crowd
from keycluster.simulations.workload.data_steps import DATA_STEPS
from keycluster.simulations.workload.key_kind_steps import KEY_KIND_STEPS
from keycluster.simulations.workload.key_store_steps import KEY_STORE_STEPS
from keycluster.simulations.workload.permission_steps import RIGHTS_STEPS
from keycluster.simulations.workload.plan import KEY_STORE, RIGHT, SERVICE, STEPS, Plan
from keycluster.simulations.workload.pool import Pool
from keycluster.simulations.workload.step_context import Caller, Record, StepContext, StepFunction, WorkloadState

ALL_STEPS: Final[dict[str, StepFunction]] = {
    **DATA_STEPS,
    **CONTROL_STEPS,
    **BURST_STEPS,
    **ACCESS_STEPS,
    **TRESPASSES,
    **CROWD_STEPS,
    **KEY_STORE_STEPS,
    **RIGHTS_STEPS,
    **KEY_KIND_STEPS,
}
PICKS_MAX: Final = 4
"""The most kinds of step that are tried until one has something to do."""
KEYS_FIRST: Final = 2
"""The number of keys that are created before any other step runs."""
BACKLOG_MAX: Final = 8
"""The most calls that a client may fall behind its rate, so that it doesn't catch up on everything after a stall."""


class Workload:
    """The workload of one run, shared by all clients. `seed` determines every draw."""

    def __init__(self, plan: Plan, record: Record, *, seed: str) -> None:
        if STEPS.keys() != ALL_STEPS.keys():
            raise ValueError(f"steps without a weight or without code: {STEPS.keys() ^ ALL_STEPS.keys()}")
        pool = Pool(tuple(f"alias/sim-{number}" for number in range(plan.aliases)))
        self.shared = WorkloadState(plan, pool, record)
        self._seed = seed
        self._stops = trio.Event()
        self._numbers: dict[str, int] = {}  # Each client's last step number, counted across its restarts.

    @property
    def is_over(self) -> bool:
        return self._stops.is_set()

    def stop(self) -> None:
        """Stops starting new steps. Steps in progress run to completion."""
        self._stops.set()

    def go_on(self, *, rate_per_s: float, clients: int) -> None:
        """Lets clients start again after `stop`, at this total rate."""
        # Drop steps that make calls fail or slow: disconnecting a store, and revoking access keys, which forces a
        # reconnect.
        weights = {**self.shared.plan.weights, KEY_STORE: 0.0, RIGHT: 0.0, SERVICE: 0.0}
        self.shared.plan = replace(self.shared.plan, rate_per_s=rate_per_s, clients=clients, weights=weights)
        self._stops = trio.Event()

    async def run_client(self, caller: Caller, *, seconds: float = math.inf) -> None:
        """Runs steps at this client's share of the rate, for `seconds` or until `stop`. Returns when all have
        finished."""
        plan, rng = self.shared.plan, self._rng(caller)
        ends, due, running = trio.current_time() + seconds, 0, 0

        async def run_step(step: StepContext) -> None:
            nonlocal running
            running += 1
            try:
                await self._take_step(step)
            finally:
                running -= 1

        async with trio.open_nursery() as nursery:
            while trio.current_time() < ends:
                with trio.move_on_after(rng.expovariate(plan.rate_per_s / plan.clients)):
                    await self._stops.wait()
                    return
                due = min(due + 1, caller.calls + BACKLOG_MAX)
                if running < plan.in_flight_max and caller.calls < due:
                    nursery.start_soon(run_step, self.next_step(caller))

    def next_step(self, caller: Caller) -> StepContext:
        """The context of the client's next step."""
        return StepContext(caller, self.shared, self._rng(caller))

    def _rng(self, caller: Caller) -> random.Random:
        number = self._numbers[caller.name] = self._numbers.get(caller.name, 0) + 1
        return random.Random(f"{self._seed}/turn/{caller.name}/{number}")  # Changing this string changes every run.

    async def _take_step(self, step: StepContext) -> None:
        pool, weights, caller = step.pool, self.shared.plan.weights, step.caller
        names, begun = list(weights), caller.calls
        for _ in range(PICKS_MAX):
            is_early = len(pool.keys) + pool.creating < min(KEYS_FIRST, self.shared.plan.keys_max)
            [name] = ["create_key"] if is_early else step.rng.choices(names, list(weights.values()))
            await ALL_STEPS[name](step)
            if caller.calls > begun:
                return

    # At the end of a run

    async def prove_alive(self, caller: Caller, *, seconds: float) -> bool:
        """Whether the client can create and use a key within `seconds`."""
        step = self.next_step(caller)
        deadline = trio.current_time() + seconds
        for _ in range(2):  # Another client may disable a key while it waits for the archive.
            made = await step.ask(wire.CreateKeyRequest(description="proof of life"), seconds=seconds)
            if not isinstance(made, wire.CreateKeyResponse):
                break
            encrypting = wire.EncryptRequest(key_id=made.key_metadata.key_id, plaintext=b"alive")
            if await step.ask(encrypting, seconds=max(0.001, deadline - trio.current_time())) is not None:
                return True
            if (seconds := deadline - trio.current_time()) <= 0:
                break
        return False

    async def last_look(self, caller: Caller, *, nodes: Sequence[str], blobs_max: int) -> None:
        """Gives the checkers a final view: reads every key at every node, and decrypts a sample of the run's
        ciphertexts at random nodes."""
        step = self.next_step(caller)
        for key in step.pool.keys:
            describing = wire.DescribeKeyRequest(key_id=key.key_id)
            async with trio.open_nursery() as nursery:
                for node in nodes:
                    nursery.start_soon(partial(step.ask, describing, at=node, seconds=LOOK_SECONDS))
            await step.ask(wire.ListResourceTagsRequest(key_id=key.key_id), seconds=LOOK_SECONDS)
            await step.ask(wire.ListKeyRotationsRequest(key_id=key.key_id), seconds=LOOK_SECONDS)
        blobs = step.pool.blobs
        for known in step.rng.sample(blobs, min(len(blobs), blobs_max)):
            opening = wire.DecryptRequest(ciphertext_blob=known.blob, encryption_context=known.context)
            await step.ask(opening, at=step.rng.choice(nodes), seconds=LOOK_SECONDS)
        await step.ask(wire.ListKeysRequest(), seconds=LOOK_SECONDS)
        await step.ask(wire.ListAliasesRequest(), seconds=LOOK_SECONDS)
        if self.shared.plan.weights.get("crowd"):
            await crowd(step)
