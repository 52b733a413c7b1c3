"""Starts and stops the clients of one simulated region, and sends the final requests after recovery.

    work = SimWorkload(region, draw_plan(seed), seed=…, history=history, trace=trace)
    nursery.start_soon(work.run)
    …
    await work.stop()
    if not await work.prove_alive(seconds=10.0): …
    await work.let_time_pass(days=8)
    await work.last_look(blobs_max=200)

Afterwards `history` holds the clients' calls, and `failures` holds the failures that steps detected themselves.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from keycluster.client.credentials import Credentials
from keycluster.node.kms.config import NodeConfig
from keycluster.simulations.checkers.history import Call, History
from keycluster.simulations.region.clients import ClientWorld, SimClient
from keycluster.simulations.region.fast_forward import FastForward
from keycluster.simulations.region.region import REGION, SimRegion
from keycluster.simulations.runs import Failure
from keycluster.simulations.trace import Trace
from keycluster.simulations.workload.plan import Plan
from keycluster.simulations.workload.step_context import Caller, Record, StepFunction
from keycluster.simulations.workload.workload import Workload

VISITOR: Final = "visitor"
"""The machine that sends the final requests. Faults don't affect it."""
CALM_CLIENTS: Final = {"later-1": False, "later-2": False, "later-3": True}
"""The machines of the clients that run after recovery, and whether each uses the AWS API."""
CALM_RATE_PER_S: Final = 30.0


class SimWorkload:
    """The client programs of one run, and the workload that they share."""

    def __init__(self, region: SimRegion, plan: Plan, *, seed: str, history: History, trace: Trace) -> None:
        self._region = region
        self._history = history
        record = Record(history, lambda: region.wire.now_ns, trace)
        self.workload = Workload(plan, record, seed=f"{seed}/workload")
        self._worlds = [
            ClientWorld(
                network=region.network,
                wire=region.wire,
                client_ca=region.client_ca,
                credentials=Credentials(access_key.access_key_id, access_key.secret),
                region=REGION,
                nodes=self._nodes,
                seed=seed,
                account=account,
            )
            for account, access_key in list(region.access_keys.items())[: plan.accounts]
        ]
        azs = sorted({node.config.az for node in region.nodes.values()})
        rng = random.Random(f"{seed}/clients")
        self.clients = [
            SimClient(
                f"c{number}",
                self._worlds[number % len(self._worlds)],
                az=rng.choice(azs),
                aws=number < plan.aws_clients,
                sends_ids=number >= plan.clients_without_ids,
            )
            for number in range(plan.clients)
        ]
        self._visitors = [SimClient(VISITOR, world) for world in self._worlds]
        self._time = FastForward(region, self.workload, history, self._visitors[0].live)
        self._ended = trio.Event()

    @property
    def failures(self) -> list[Failure]:
        """Failures that steps detected themselves."""
        return self.workload.shared.failures

    @property
    def names(self) -> list[str]:
        """The names of the clients' machines, for the nemesis."""
        return [client.name for client in self.clients]

    @property
    def account(self) -> str:
        """The account that `one_off` steps use, with its operator's credentials."""
        return self._worlds[0].account

    async def run(self) -> None:
        """Runs all clients until `stop` is called or the task is cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                for client in self.clients:
                    nursery.start_soon(client.work, self.workload)
        finally:
            self._ended.set()

    async def stop(self) -> None:
        """Stops the clients, and waits until every call in flight has returned or timed out."""
        self.workload.stop()
        await self._ended.wait()

    async def by_visitor(self, run_step: StepFunction) -> None:
        """Runs one step for the first account, on a machine that faults don't affect."""
        await self._visitors[0].live(lambda caller: run_step(self.workload.next_step(caller)))

    async def one_off(self, name: str, run_step: StepFunction) -> None:
        """Runs one step in a new client program, on a machine with the given name."""
        await SimClient(name, self._worlds[0]).live(lambda caller: run_step(self.workload.next_step(caller)))

    def outsider(self, name: str, credentials: Credentials) -> SimClient:
        """Returns a client for an account that the workload doesn't use, whose calls needn't be in the history."""
        return SimClient(name, replace(self._worlds[0], credentials=credentials, account=""))

    # After recovery.

    async def go_on(self, *, seconds: float) -> Sequence[Call]:
        """Runs a few new clients for `seconds` after `stop`, and returns their calls."""
        begun = len(self._history.calls)
        self.workload.go_on(rate_per_s=CALM_RATE_PER_S, clients=len(CALM_CLIENTS))
        async with trio.open_nursery() as nursery:
            for number, (name, uses_aws) in enumerate(CALM_CLIENTS.items()):
                client = SimClient(name, self._worlds[number % len(self._worlds)], aws=uses_aws)
                nursery.start_soon(client.live, partial(self.workload.run_client, seconds=seconds))
        self.workload.stop()
        return self._history.calls[begun:]

    async def prove_alive(self, *, seconds: float) -> bool:
        """Whether a new client can create and use a key."""
        proved = []

        async def prove(caller: Caller) -> None:
            proved.append(await self.workload.prove_alive(caller, seconds=seconds))

        await self._visitors[0].live(prove)
        return proved == [True]

    async def last_look(self, *, blobs_max: int) -> None:
        """Reads every key at every node and decrypts a sample of the run's ciphertexts, recording the calls in the
        history."""
        members = self._region.rows()  # A node whose removal was rejected may have been removed by an earlier request.
        nodes = [name for name in sorted(self._nodes()) if name in members]
        for visitor in self._visitors:
            look = partial(self.workload.last_look, nodes=nodes, blobs_max=blobs_max // len(self._visitors))
            await visitor.live(look)

    async def let_time_pass(self, *, days: int) -> None:
        """Lets `days` days pass (`fast_forward.py`). May be called repeatedly. Raises `TooSlowError`."""
        await self._time.advance(days=days)

    def _nodes(self) -> Mapping[str, NodeConfig]:
        """Returns the region's members, including departing ones, since only members may serve. Returns all nodes if
        none is running."""
        region = self._region
        members = region.rows() or region.nodes
        return {name: node.config for name, node in region.nodes.items() if name in members}
