"""Wires up a request server in its own process, and runs it until the member process stops it or exits."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.environment import Environment, Parent
from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.store.errors import StoreDamaged, StoreError
from keycluster.node.common.concurrency.actors import Supervisor, next_look
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.kms.processes.consensus_proxy import ConsensusProxy
from keycluster.node.kms.processes.link import Link
from keycluster.node.kms.processes.messages import (
    Answered,
    ApiLoad,
    Begin,
    Condition,
    Counted,
    CutSpool,
    Damaged,
    DrainConnections,
    Finish,
    Follow,
    Followed,
    Hello,
    Ready,
    Report,
    ReportUses,
    RoomTaken,
    SpoolCut,
    ToMember,
    ToServer,
    UseCertificate,
    UsesReported,
)
from keycluster.node.kms.processes.rpc_client import MemberRpcClient
from keycluster.node.kms.processes.shared_memory import ALIVE_AT, UNREACHED, SharedMemory
from keycluster.node.kms.request_server import RequestServer

LOOK_EVERY_S: Final = 0.5
"""Interval at which a server writes its heartbeat and, if anything has changed, sends a report."""

_DECODER: Final = msgspec.msgpack.Decoder[ToServer](ToServer)

log = structlog.get_logger(__name__)


async def serve_for(parent: Parent, environment: Environment, wired: Callable[[RequestServer], None]) -> None:
    """The main function of a request server process. Raises any error that stops it prematurely.

    `wired` is called before the server runs.
    """
    link = Link[ToServer, ToMember](parent.stream, _DECODER)
    link.send(Hello())
    begin = next(iter(await link.receive()), None)
    if not isinstance(begin, Begin):
        return
    try:
        process = _Process(begin, link, SharedMemory(parent.memory), environment)
    # Or the state has just switched to a new domain key. The member's own view detects real damage.
    except StoreDamaged:
        log.info("a request server can't open the state yet", server=begin.number)
        return
    with closing(process.consensus.view):
        wired(process.server)
        try:
            await process.run()
        except* StoreDamaged as group:
            link.send(Damaged(_first_of(group).what))


class _Process:
    def __init__(
        self, begin: Begin, link: Link[ToServer, ToMember], board: SharedMemory, environment: Environment
    ) -> None:
        self._clock = WatchedClock(environment.clock)
        environment = replace(environment, clock=self._clock)
        self._link, self._node = link, begin.config.node
        self._words = board.words(begin.number)
        self._aws_identity = begin.aws_identity
        self._asking = asking = MemberRpcClient(link)
        self.consensus = consensus = ConsensusProxy(begin, environment=environment, words=self._words, asking=asking)
        self.server = RequestServer(
            begin.config,
            environment=environment,
            clock=self._clock,
            identity=lambda: consensus.secrets.native_identity,
            keyring=consensus.keyring,
            consensus=consensus,
            duties=lambda: asking,
            incarnation=begin.incarnation,
            number=begin.number,
            tally=board.tally(begin.number),
            aws_identity=lambda: self._aws_identity,
            publish_counts=self._publish_counts,
            reach=lambda: 1 - self._words[UNREACHED] / 1_000,
        )
        self._finishes = trio.Event()
        self._reported = Condition()
        self._cache_loads = 0

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._link.run)
            nursery.start_soon(self._listen, nursery)
            supervisor = Supervisor(nursery, fatal=(StoreError, InvariantBroken))
            for actor in (*self.server.actors(), *self.server.listeners()):
                await supervisor.start(actor)
            nursery.start_soon(self._heartbeat)
            self._words[ALIVE_AT] = self._clock.now()
            self._link.send(Ready())
            await self._finishes.wait()
            await self.server.finish()
            await supervisor.stop()
            nursery.cancel_scope.cancel()

    async def _listen(self, nursery: trio.Nursery) -> None:
        while messages := await self._link.receive():
            for message in messages:
                match message:
                    case Follow():
                        self._link.send(Followed(self.consensus.follow(message)))
                    case Answered():
                        self._asking.take(message)
                    case RoomTaken():
                        self.server.room.be_told(message.sums, message.limit)
                    case Counted():
                        self.server.rates.take(message.node, message.counts)
                    case UseCertificate():
                        self._aws_identity = message.identity
                    case DrainConnections():
                        nursery.start_soon(self.server.drain_connections, message.grace_seconds)
                    case ReportUses():
                        nursery.start_soon(self._report_uses)
                    case CutSpool():
                        nursery.start_soon(self._cut_spool)
                    case Finish():
                        self._finishes.set()
        nursery.cancel_scope.cancel()

    def _publish_counts(self, counts: CallCounts) -> None:
        if not self._link.backlog:  # Late counts are useless, and the queue must stay bounded.
            self._link.send(Counted(self._node, counts))

    async def _report_uses(self) -> None:
        await self.server.use_reports.finish()
        self._link.send(UsesReported())

    async def _cut_spool(self) -> None:
        await self.server.spool.close_segment()
        self._report()
        self._link.send(SpoolCut())

    async def _heartbeat(self) -> None:
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            self._words[ALIVE_AT] = self._clock.now()
            if not self._link.backlog:
                self._report()

    def _report(self) -> None:
        server, apis, cache = self.server, self.server.apis.items(), self.server.context.cache
        report = Report(
            Condition(
                server.spool.opened,
                server.room.trouble,
                {name: ApiLoad(api.connections.count, api.in_flight.count) for name, api in apis},
                cache.statistics().bytes_kept,
                server.bugs,
            ),
            spooled=server.room.hand_over(),
            recorded=self._asking.hand_over_recorded(),
            answers={name: api.counts.hand_over() for name, api in apis if api.counts.times or api.counts.refused},
            turned_away={name: count for name, api in apis if (count := api.connections.hand_over_turned_away())},
            cache_loads=cache.loads - self._cache_loads,
        )
        if report != Report(self._reported, {}, [], {}, {}, 0):
            self._reported, self._cache_loads = report.condition, cache.loads
            self._link.send(report)


def _first_of(group: BaseExceptionGroup[StoreDamaged]) -> StoreDamaged:
    first = group.exceptions[0]
    return _first_of(first) if isinstance(first, BaseExceptionGroup) else first
