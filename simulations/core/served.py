"""A simulated region with a request server on each member, and clients that send them requests."""

from collections.abc import Sequence
from typing import Final, override

from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.messages import Entry
from keycluster.cluster.raft.ready import ReadAnswer
from keycluster.cluster.types import MILLISECOND, Instant, NodeId, Term
from keycluster.simulations.core.clients import Callers
from keycluster.simulations.core.machine import ANY_LIFE, Machine
from keycluster.simulations.core.network import Effect, Network
from keycluster.simulations.core.server import AcknowledgedWrites, Request, Response, SimRequestServer
from keycluster.simulations.core.world import World
from keycluster.simulations.trace import Trace

CALL_NS_MIN: Final = 200_000  # The minimum one-way delay between a client and a node.
CALL_NS_SPREAD: Final = 800_000  # The most that is added to that delay at random.
REFUSED_NS: Final = 1 * MILLISECOND  # The time until a client learns that a node is down.


class ServedWorld(World):
    def __init__(
        self,
        seed: int | str,
        *,
        clients: int,
        operations_per_s: float,
        voters: int,
        learners: int,
        raft: RaftConfig,
        network: Network,
        trace: Trace,
    ) -> None:
        super().__init__(seed, voters=voters, learners=learners, raft=raft, network=network, trace=trace)
        self.acknowledged = AcknowledgedWrites()
        self.callers = Callers(self, seed, count=clients, operations_per_s=operations_per_s, ask=self._ask)

    @override
    def start(self, node: NodeId) -> None:
        machine = self.machines[node]
        if machine.member is None:
            machine.server = SimRequestServer(machine, self.safety, self.acknowledged)
        super().start(node)

    # Messages between clients and servers

    def _ask(self, node: NodeId, request: Request) -> None:
        if self.network.loss and self.draw() < self.network.loss:
            self.network.had(Effect.LOST)
            return
        delay = CALL_NS_MIN + int(self.draw() * CALL_NS_SPREAD)
        self.push(self.t + delay, None, ANY_LIFE, self._reached, self.machines[node], request)

    def _reached(self, machine: Machine, request: Request) -> None:
        if machine.member is None:
            self._answer(Response(request, machine.node, None), REFUSED_NS)
        elif machine.paused:
            machine.waiting.append((self._requested, request, None))
        else:
            self.take(machine, self._requested, request, None)

    def _requested(self, machine: Machine, now: Instant, request: Request, _: None) -> None:
        if machine.server is not None:
            machine.server.take(request, now, machine.wall(self.t))

    def _answer(self, answer: Response, delay: int) -> None:
        if self.network.loss and self.draw() < self.network.loss:
            self.network.had(Effect.LOST)
        else:
            self.push(self.t + delay, None, ANY_LIFE, self._answered, answer, None)

    def _answered(self, answer: Response, _: None) -> None:
        self.callers.answered(answer)

    # Responses from servers

    @override
    def _at_server(self, server: SimRequestServer, now: Instant) -> None:
        server.stepped(now)
        if server.answers:
            answers, server.answers = server.answers, []
            for answer in answers:
                self._answer(answer, CALL_NS_MIN + int(self.draw() * CALL_NS_SPREAD))

    @override
    def _read_answers(self, machine: Machine, answers: Sequence[ReadAnswer]) -> None:
        if machine.server is not None:
            machine.server.confirmed(answers)

    @override
    def applied(self, machine: Machine, entries: Sequence[Entry]) -> None:
        if machine.server is not None:
            machine.server.applied(entries)

    @override
    def state_replaced(self, machine: Machine) -> None:
        """Only a member that is no longer leader installs a snapshot, so its clients must retry at the next leader."""
        if machine.server is not None:
            machine.server.set_back()
            machine.server.applied(())

    @override
    def _role_changed(self, machine: Machine, term: Term | None) -> None:
        super()._role_changed(machine, term)
        if machine.server is not None:
            machine.server.set_back()
