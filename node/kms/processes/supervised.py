"""Supervises one request server process from the member process.

    down → starting → late ⇄ ready          any state can go to down, after which the process is restarted

Only a ready server holds the lease and gets connections. It stays ready as long as it follows every commit in time.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

import msgspec
import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.environment import Child, Children, Entropy, TlsIdentity
from keycluster.cluster.marks import Mark
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.state import FILE_NAME
from keycluster.cluster.types import SECOND, LogIndex
from keycluster.node.common.concurrency.actors import HEALTHY_AFTER_S
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.common.system.suspension import VOID, WatchedClock
from keycluster.node.kms.processes.link import Link
from keycluster.node.kms.processes.messages import (
    NO_ROOM_TAKEN,
    Asked,
    Begin,
    Condition,
    Counted,
    Damaged,
    Follow,
    Followed,
    GivenUp,
    Hello,
    Ready,
    Report,
    RoomTaken,
    SpoolCut,
    ToMember,
    ToServer,
    UseCertificate,
    UsesReported,
)
from keycluster.node.kms.processes.rpc_server import MemberRpcServer, RpcTargets
from keycluster.node.kms.processes.shared_memory import ALIVE_AT, SERVE_UNTIL, SharedMemory
from keycluster.node.kms.request_server import INCARNATION_BYTES, ServerConfig
from keycluster.node.kms.upkeep.consensus.state_applier import Touched
from keycluster.node.kms.upkeep.data_directory import STATE_FOLDER

LOOKS_TO_START: Final = 120
LOOKS_SILENT_MAX: Final = 3
"""A server is killed after this many checks without a heartbeat. The pool checks once a second, and counts checks
rather than seconds because the whole machine may have been paused."""
SILENT_NS_MAX: Final = 3 * SECOND // 2
"""A server gets no new connections if its last heartbeat is older than this."""
LATE_IN_A_ROW_MAX: Final = 8
"""A server is killed after it has confirmed this many commits in a row too late, because each one delays the node's
writes."""
MISSED_ROWS_MAX: Final = 50_000
"""A server that has missed more row changes than this clears its whole cache."""
LAST_WORDS_S: Final = 1.0
"""Time allowed for a process to exit after it has closed its link, and again after it is killed."""
RESTART_FIRST_S: Final = 0.1
RESTART_LONGEST_S: Final = 60.0
"""Maximum restart backoff. Each start uses a core for a second."""

_DECODER: Final = msgspec.msgpack.Decoder[ToMember](ToMember)

_RECALLED = Mark("the lease of a request server that is late is recalled", within=("region",))
_OVERTAKEN = Mark("a late request server finds a newer commit than it was told of", within=("region",))
_HANGS = Mark("a request server that hangs is killed", within=("region",))

log = structlog.get_logger(__name__)


class ServerState(StrEnum):
    DOWN = "down"
    STARTING = "starting"
    LATE = "late"
    READY = "ready"


@dataclass(frozen=True, slots=True)
class SupervisorContext:
    """The dependencies that all supervised servers of a node share."""

    config: ServerConfig
    children: Children
    board: SharedMemory
    clock: WatchedClock
    entropy: Entropy
    secrets: Callable[[], NodeSecrets]
    wants_renewal: Callable[[], None]
    """Callback that asks the member to bring new or late servers up to date (`StateApplier.renew`)."""
    aws_identity: Callable[[], TlsIdentity | None]


@dataclass(slots=True, eq=False)
class ServerProcess:
    """The state of one request server process, from its start to its exit."""

    child: Child
    link: Link[ToMember, ToServer]
    incarnation: str
    state: ServerState = ServerState.STARTING
    condition: Condition = field(default_factory=Condition)
    missed: set[tuple[int, bytes]] | None = None
    """The rows changed since the last commit that the server confirmed in time, or None if any row may have changed."""
    secrets: NodeSecrets | None = None
    """The node's secrets as of the last commit that the server confirmed in time."""
    aws_identity: TlsIdentity | None = None
    """The operator's certificate that was last sent to the server."""
    room_taken: RoomTaken = NO_ROOM_TAKEN
    owes_answer: bool = False
    answered: trio.Event | None = None
    """Signals the response to a `Follow`. None unless the member is waiting for one."""
    has_moved: bool = False
    late_in_a_row: int = 0
    alive_at: int = 0
    silent_looks: int = 0
    uses_reported: trio.Event = field(default_factory=trio.Event)
    spool_cut: trio.Event = field(default_factory=trio.Event)
    gone: trio.Event = field(default_factory=trio.Event)


class SupervisedServer:
    """Keeps one request server process running, restarting it with backoff."""

    def __init__(self, number: int, shared: SupervisorContext) -> None:
        self.number = number
        self.words = shared.board.words(number)
        self.restarts = 0
        self.cache_loads = 0
        self.stops = False
        """If true, the process is not restarted."""
        self.last_end = ""
        """The reason why the last process exited. Cleared once its replacement is ready."""
        self.life: ServerProcess | None = None
        self._shared = shared

    @property
    def state(self) -> ServerState:
        return ServerState.DOWN if self.life is None else self.life.state

    @property
    def condition(self) -> Condition:
        return Condition() if self.life is None else self.life.condition

    async def run(self, host: RpcTargets) -> None:
        """Runs until cancelled, or until the process exits while `stops` is set. Raises `StoreDamaged`."""
        backoff = Backoff(first_s=RESTART_FIRST_S, longest_s=RESTART_LONGEST_S)
        while not self.stops:
            began = trio.current_time()
            self.last_end = await self._live(host)
            if self.stops:
                return  # type: ignore[unreachable]  # Another task sets it.
            log.warning("a request server exited, restarting it", server=self.number, reason=self.last_end)
            if trio.current_time() - began > HEALTHY_AFTER_S:
                backoff.reset()
            await trio.sleep(backoff.take())
            self.restarts += 1

    async def _live(self, host: RpcTargets) -> str:
        """Starts a process and handles its messages until it exits. Returns a description of the exit."""
        config = self._shared.config
        try:
            child = self._shared.children.start(addresses=(config.native.listen, config.aws.listen), takes=self._takes)
        except OSError as error:
            return f"it can't be started: {error.strerror}"
        incarnation = self._shared.entropy.random_bytes(INCARNATION_BYTES).hex()
        life = self.life = ServerProcess(child, Link(child.stream, _DECODER), incarnation)
        try:
            await self._listen(life, host)
            with trio.move_on_after(LAST_WORDS_S):
                await child.ended()
            child.kill()
            return await child.ended()  # It may still write to its spool until it has exited.
        finally:
            child.kill()
            with trio.move_on_after(LAST_WORDS_S, shield=True):
                await child.ended()
            self._shared.board.wipe(self.number)
            self.life = None
            life.gone.set()

    async def _listen(self, life: ServerProcess, host: RpcTargets) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(life.link.run)
                questions = MemberRpcServer(host, server=self.number, nursery=nursery, send=life.link.send)
                while messages := await life.link.receive():
                    for message in messages:
                        self._take(life, message, questions, host)
                nursery.cancel_scope.cancel()
        finally:
            self._recall(life, ServerState.DOWN)
            life.uses_reported.set()
            if life.answered is not None:
                life.answered.set()

    def _take(self, life: ServerProcess, message: ToMember, questions: MemberRpcServer, host: RpcTargets) -> None:
        shared = self._shared
        match message:
            case Followed():
                life.owes_answer, life.has_moved = False, message.has_moved
                if not message.has_moved:
                    _OVERTAKEN.hit()
                if life.answered is None:
                    shared.wants_renewal()
                else:
                    life.answered.set()
            case Asked():
                questions.take(message)
            case GivenUp():
                questions.give_up(message.number)
            case Report():
                self._count(life, message, host)
            case Counted():
                host.counts.publish(message.counts)
            case _:
                self._take_step(life, message)

    def _take_step(self, life: ServerProcess, message: ToMember) -> None:
        """Takes a message about the process's start or end."""
        shared = self._shared
        match message:
            case Hello():
                life.aws_identity = shared.aws_identity()
                life.link.send(Begin(shared.config, self.number, life.incarnation, shared.secrets(), life.aws_identity))
            case Ready():
                life.state, life.silent_looks = ServerState.LATE, 0
                shared.wants_renewal()
            case UsesReported():
                life.uses_reported.set()
            case SpoolCut():
                life.spool_cut.set()
                life.spool_cut = trio.Event()
            case Damaged():
                raise StoreDamaged(shared.config.data / STATE_FOLDER / FILE_NAME, message.what)

    def _count(self, life: ServerProcess, report: Report, host: RpcTargets) -> None:
        life.condition = report.condition
        for segment, sizes in report.spooled.items():
            for account, size in sizes.items():
                host.server.room.take(segment, account, size)
        for event in report.recorded:
            host.duties.recorded(event)
        for name, counted in report.answers.items():
            host.server.apis[name].counts.add(counted)
        for name, count in report.turned_away.items():
            host.server.apis[name].connections.refused += count
        self.cache_loads += report.cache_loads

    # Following the state. `tell`, `answer` and `conclude` are called in this order between two commits.

    def tell(self, index: LogIndex, touched: Touched | None, secrets: NodeSecrets) -> None:
        life = self.life
        if life is None or life.state not in (ServerState.READY, ServerState.LATE):
            return
        if life.missed is None or touched is None or len(life.missed) + len(touched) > MISSED_ROWS_MAX:
            life.missed = None
        else:
            life.missed.update(touched)
        if not life.owes_answer:  # Otherwise it is already late, and isn't waited for again.
            life.owes_answer, life.has_moved, life.answered = True, False, trio.Event()
            rows = None if life.missed is None else sorted(life.missed)
            life.link.send(Follow(index, rows, None if secrets == life.secrets else secrets))

    async def answer(self) -> None:
        if self.life is not None and self.life.answered is not None:
            await self.life.answered.wait()

    def conclude(self, secrets: NodeSecrets) -> None:
        """Marks the server ready if it has advanced to the commit, and otherwise recalls its lease."""
        life = self.life
        if life is None or life.answered is None:
            return
        life.answered = None
        if life.state is ServerState.DOWN:
            return
        if life.has_moved:
            life.state, life.missed, life.secrets, life.late_in_a_row = ServerState.READY, set(), secrets, 0
            self.last_end = ""
            return
        if life.state is ServerState.READY:
            _RECALLED.hit()
            log.warning("a request server is late and stops serving until it has caught up", server=self.number)
        self._recall(life, ServerState.LATE)
        life.late_in_a_row += 1
        if life.late_in_a_row >= LATE_IN_A_ROW_MAX:
            self._kill(life)
        elif not life.owes_answer:
            self._shared.wants_renewal()

    def _recall(self, life: ServerProcess, state: ServerState) -> None:
        life.state, self.words[SERVE_UNTIL] = state, 0

    # Health checks.

    def look(self, room_taken: RoomTaken) -> None:
        """Kills the process if it hangs, and otherwise sends it changes of the node's spool usage and certificate.

        A hung process leaves its callers waiting, and its view prevents the WAL from being reset.
        """
        life = self.life
        if life is None or life.state is ServerState.DOWN:
            return
        is_starting = life.state is ServerState.STARTING
        life.silent_looks = life.silent_looks + 1 if self.words[ALIVE_AT] == life.alive_at else 0
        life.alive_at = self.words[ALIVE_AT]
        if life.silent_looks >= (LOOKS_TO_START if is_starting else LOOKS_SILENT_MAX):
            self._kill(life)
        elif not is_starting:
            if room_taken != life.room_taken:
                life.room_taken = room_taken
                life.link.send(room_taken)
            if (identity := self._shared.aws_identity()) != life.aws_identity:
                life.aws_identity = identity
                life.link.send(UseCertificate(identity))

    def _kill(self, life: ServerProcess) -> None:
        _HANGS.hit()
        log.warning("a request server hangs, and is killed", server=self.number)
        self._recall(life, ServerState.DOWN)
        life.child.kill()

    def _takes(self) -> bool:
        """Whether to pass a new connection to this server.

        A connection that may have waited through a machine suspend stays in the member process, the only one that knows
        about the suspend.
        """
        life, clock = self.life, self._shared.clock
        if life is None or life.state is not ServerState.READY or life.condition.trouble:
            return False
        return clock.session_without_handshake() != VOID and clock.read_at - self.words[ALIVE_AT] < SILENT_NS_MAX
