"""The clients of one simulated region: starts and stops them, and sends the last requests when all is quiet.

    work = SimWorkload(region, draw_plan(seed), seed=…, history=history, trace=trace)
    nursery.start_soon(work.run)
    …
    await work.stop()
    if not await work.prove_alive(seconds=10.0): …
    await work.let_time_pass(days=8)
    await work.last_look(blobs_max=200)

What clients saw is then in `history`, and what a step itself found wrong in `failures`.
"""

import random
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

import trio

from keycluster.client.endpoints import Credentials
from keycluster.node.config import NodeConfig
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
"""The machine that sends the last requests. No fault hits it."""
CALM_CLIENTS: Final = {"later-1": False, "later-2": False, "later-3": True}
"""The machines of the clients that work when all is quiet, and whether they use the AWS API."""
CALM_RATE_PER_S: Final = 30.0


class SimWorkload:
    """The workload of one run."""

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
        """What steps themselves found wrong."""
        return self.workload.shared.failures

    @property
    def names(self) -> list[str]:
        """The clients' machines, for the nemesis."""
        return [client.name for client in self.clients]

    @property
    def account(self) -> str:
        """The one that `one_off` works for, as an operator."""
        return self._worlds[0].account

    async def run(self) -> None:
        """Runs until `stop`, or until it is cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                for client in self.clients:
                    nursery.start_soon(client.work, self.workload)
        finally:
            self._ended.set()

    async def stop(self) -> None:
        """Returns when every call under way has ended, by its own deadline at the latest."""
        self.workload.stop()
        await self._ended.wait()

    async def by_visitor(self, run_step: StepFunction) -> None:
        """Runs one step for the first account, at a machine that no fault hits."""
        await self._visitors[0].live(lambda caller: run_step(self.workload.next_step(caller)))

    async def one_off(self, name: str, run_step: StepFunction) -> None:
        """Runs one step in a program of its own, on a machine of that name."""
        await SimClient(name, self._worlds[0]).live(lambda caller: run_step(self.workload.next_step(caller)))

    # When all is quiet.

    async def go_on(self, *, seconds: float) -> Sequence[Call]:
        """After `stop`: some new clients work as before for that long. Returns their calls."""
        begun = len(self._history.calls)
        self.workload.go_on(rate_per_s=CALM_RATE_PER_S, clients=len(CALM_CLIENTS))
        async with trio.open_nursery() as nursery:
            for number, (name, uses_aws) in enumerate(CALM_CLIENTS.items()):
                client = SimClient(name, self._worlds[number % len(self._worlds)], aws=uses_aws)
                nursery.start_soon(client.live, partial(self.workload.run_client, seconds=seconds))
        self.workload.stop()
        return self._history.calls[begun:]

    async def prove_alive(self, *, seconds: float) -> bool:
        """Whether a new client can make and use a key."""
        proved = []

        async def prove(caller: Caller) -> None:
            proved.append(await self.workload.prove_alive(caller, seconds=seconds))

        await self._visitors[0].live(prove)
        return proved == [True]

    async def last_look(self, *, blobs_max: int) -> None:
        """Reads every key at every node and opens some ciphertexts of the whole run, into the history."""
        members = self._region.rows()  # A removal that was refused may have been carried out by an earlier request.
        nodes = [name for name in sorted(self._nodes()) if name in members]
        for visitor in self._visitors:
            look = partial(self.workload.last_look, nodes=nodes, blobs_max=blobs_max // len(self._visitors))
            await visitor.live(look)

    async def let_time_pass(self, *, days: int) -> None:
        """Lets that many days pass (`fast_forward.py`). May be called repeatedly. Raises `TooSlowError`."""
        await self._time.advance(days=days)

    def _nodes(self) -> Mapping[str, NodeConfig]:
        """The region's members, including those that are to leave, since only they may serve. All nodes if none
        runs."""
        region = self._region
        members = region.rows() or region.nodes
        return {name: node.config for name, node in region.nodes.items() if name in members}
