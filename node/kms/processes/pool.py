"""Manages a node's request server processes from the member process.

Invariant: a server may serve only while the member may, and only if it has applied everything that the member has
reported as applied. The member waits only briefly for a late server and then recalls its lease, which takes effect
immediately (`shared_memory.py`).
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio
from msgspec.structs import replace

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.environment import Children, Entropy, TlsIdentity
from keycluster.cluster.types import SECOND, ClusterTime, Instant, LogIndex, NodeId
from keycluster.cluster.wire.admin import RequestServerStatus
from keycluster.node.common.concurrency.actors import next_look
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.common.system.suspension import WatchedClock
from keycluster.node.kms.processes.messages import (
    NO_ROOM_TAKEN,
    Counted,
    CutSpool,
    DrainConnections,
    Finish,
    ReportUses,
    RoomTaken,
)
from keycluster.node.kms.processes.rpc_server import RpcTargets
from keycluster.node.kms.processes.shared_memory import (
    ASKED_AT,
    LAST_EXPIRY,
    SERVE_UNTIL,
    SETTLED,
    TIME_OFFSET,
    UNREACHED,
    SharedMemory,
)
from keycluster.node.kms.processes.supervised import ServerProcess, ServerState, SupervisedServer, SupervisorContext
from keycluster.node.kms.request_server import FIRST_SERVER, LAST_RECORDS_S, ServerConfig
from keycluster.node.kms.upkeep.consensus.state_applier import Touched

LATE_PART: Final = 4
"""A commit waits for a request server for at most the lease time divided by this. A node that lagged by a whole lease
time would lose its own lease."""
LOOK_EVERY_S: Final = 1.0
REPORT_USES_S: Final = 1.0


class ServerPool:
    """Implements `ServerProcesses` for the node's request server processes. `run` is a supervised actor."""

    def __init__(
        self,
        config: ServerConfig,
        *,
        children: Children,
        clock: WatchedClock,
        entropy: Entropy,
        secrets: Callable[[], NodeSecrets],
        aws_identity: Callable[[], TlsIdentity | None] = lambda: None,
    ) -> None:
        board = SharedMemory(children.share_memory(SharedMemory.size(config.processes)))
        self.tally = board.tally(FIRST_SERVER)
        """The shared counters of the request server in the member process."""
        self._clock = clock
        self._node_secrets = secrets
        self._late_s = config.lease_ns / LATE_PART / SECOND
        self._until = 0
        self._retires = False
        self._renewal_wanted, self._resumed = trio.Event(), trio.Event()
        shared = SupervisorContext(
            config, children, board, clock, entropy, self._secrets, self._want_renewal, aws_identity
        )
        self.servers = [SupervisedServer(number, shared) for number in range(FIRST_SERVER + 1, config.processes + 1)]

    async def run(
        self,
        host: RpcTargets,
        renew: Callable[[], Awaitable[None]],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Keeps the processes running. Until they are ready, the member process serves alone.

        `renew` is `StateApplier.renew`.
        """
        async with trio.open_nursery() as nursery:
            for server in self.servers:
                nursery.start_soon(self._keep, server, host)
            nursery.start_soon(self._watch, host)
            task_status.started()
            while True:
                await self._renewal_wanted.wait()
                self._renewal_wanted = trio.Event()
                await renew()

    async def _keep(self, server: SupervisedServer, host: RpcTargets) -> None:
        while True:
            await server.run(host)
            await self._resumed.wait()

    async def _watch(self, host: RpcTargets) -> None:
        while True:
            await trio.sleep_until(next_look(LOOK_EVERY_S))
            sums = host.server.room.sums()
            taken = RoomTaken(sums, host.server.room.limit) if sums else NO_ROOM_TAKEN
            for server in self.servers:
                server.look(taken)
                server.words[UNREACHED] = round(1_000 * (1 - host.counts.reach()))

    def _want_renewal(self) -> None:
        self._renewal_wanted.set()

    def _secrets(self) -> NodeSecrets:
        """Returns the node's secrets without the private keys that only the member needs."""
        return replace(self._node_secrets(), peer_key=b"", wrap_private=b"")

    # The `ServerProcesses` interface.

    def lend(self, until: Instant | None, *, settled: LogIndex, time: ClusterTime | None) -> None:
        self._until = 0 if until is None or self._retires else until
        offset = 0 if time is None else time - self._clock.read_at
        for server in self.servers:
            server.words[SETTLED], server.words[TIME_OFFSET] = settled, offset
        self._lend_to_ready()

    def _lend_to_ready(self) -> None:
        for server in self.servers:
            if server.state is ServerState.READY:
                server.words[SERVE_UNTIL] = self._until
                if self._until:
                    server.words[LAST_EXPIRY] = self._until

    async def follow(self, index: LogIndex, touched: Touched | None) -> None:
        secrets = self._secrets()
        for server in self.servers:
            server.tell(index, touched, secrets)
        with trio.move_on_after(self._late_s):
            for server in self.servers:
                await server.answer()
        for server in self.servers:
            server.conclude(secrets)
        self._lend_to_ready()

    def retire(self) -> None:
        self._retires, self._until = True, 0
        self._lend_to_ready()

    @property
    def asked_at(self) -> Instant:
        return Instant(max(server.words[ASKED_AT] for server in self.servers))

    def warning(self) -> str | None:
        for server in self.servers:
            if server.condition.trouble:
                return f"request server {server.number} is not serving: {server.condition.trouble}"
            if server.last_end and not server.stops:
                return f"request server {server.number} exited and isn't back yet: {server.last_end}"
        return None

    # Methods for the rest of the member process.

    def open_segments(self) -> dict[str, int]:
        """Returns the number of the spool segment to which each process is writing audit records, keyed by the
        process's random id (its incarnation)."""
        return {life.incarnation: life.condition.segment for server in self.servers if (life := server.life)}

    def status(self) -> list[RequestServerStatus]:
        return [
            RequestServerStatus(
                number=server.number,
                pid=None if server.life is None else server.life.child.pid,
                state=server.state.value,
                connections=sum(api.connections for api in server.condition.apis.values()),
                restarts=server.restarts,
            )
            for server in self.servers
        ]

    def deliver_counts(self, node: NodeId, counts: CallCounts, *, but: int) -> None:
        """Sends a process's counts to the servers, except to the one with this number."""
        for server in self.servers:
            life = server.life
            if server.number != but and life is not None and life.state is ServerState.READY and not life.link.backlog:
                life.link.send(Counted(node, counts))

    def drain_connections(self, grace_seconds: float) -> None:
        """Has all processes close their connections to the AWS API, before the node stops."""
        for life in self._running():
            life.link.send(DrainConnections(grace_seconds))

    async def report_uses(self) -> None:
        """Has all processes report their remaining key usage, before the node stops."""
        lives = self._running()
        for life in lives:
            life.link.send(ReportUses())
        with trio.move_on_after(REPORT_USES_S):
            for life in lives:
                await life.uses_reported.wait()

    async def cut_spools(self) -> None:
        """Has all processes close their current file of audit records, so that it can be delivered. The caller sets the
        deadline."""
        lives = self._running()
        answers = [life.spool_cut for life in lives]
        for life in lives:
            life.link.send(CutSpool())
        for answer in answers:
            await answer.wait()

    async def finish(self) -> None:
        """Has all processes send their last responses and exit.

        Stragglers are killed when `run` is cancelled.
        """
        for server in self.servers:
            server.stops = True
        lives = self._running()
        for life in lives:
            life.link.send(Finish())
        with trio.move_on_after(2 * LAST_RECORDS_S, shield=True):
            for life in lives:
                await life.gone.wait()

    def resume(self) -> None:
        """Undoes `retire` and `finish`, and restarts the processes."""
        self._retires = False
        for server in self.servers:
            server.stops, server.last_end = False, ""
        self._resumed.set()
        self._resumed = trio.Event()

    def _running(self) -> list[ServerProcess]:
        running = (ServerState.READY, ServerState.LATE)
        return [server.life for server in self.servers if server.life is not None and server.state in running]
