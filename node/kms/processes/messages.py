"""Messages between the member process and a request server process.

Both run the same release, and the messages are never stored and never leave the machine, so they are not versioned.

    server: Hello    member: Begin    server: Ready    member: Follow    server: Followed    …
"""

from typing import Final, override

from msgspec import Struct

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.environment import TlsIdentity
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import LogIndex, NodeId, RunningTime
from keycluster.node.common.seals.sealing import NodeSecrets
from keycluster.node.kms.audit.spool_capacity import UNLIMITED
from keycluster.node.kms.request_server import ServerConfig
from keycluster.node.kms.serving.api.response_counts import CountsReport


class Message(Struct, frozen=True, array_like=True, tag=True):
    @override
    def __repr__(self) -> str:
        """Omits the fields, since many messages contain secrets."""
        return type(self).__name__


# From the member.


class Begin(Message, frozen=True):
    config: ServerConfig
    number: int
    incarnation: str
    secrets: NodeSecrets
    aws_identity: TlsIdentity | None = None


class Follow(Message, frozen=True):
    """Tells a server to advance to the state's latest commit, at `index`. The next `Follow` is sent only after the
    server has responded with `Followed`."""

    index: LogIndex
    touched: list[tuple[int, bytes]] | None
    """All rows that may differ from the server's view, or None if any row may."""
    secrets: NodeSecrets | None
    """The node's secrets, or None if they are unchanged."""


class Answered(Message, frozen=True):
    """The response to the RPC with this number: either a value, or an error's code and message."""

    number: int
    value: bytes | None = None
    code: str = ""
    message: str = ""
    nobody_leads: bool = False


class RoomTaken(Message, frozen=True):
    """Tells a server how much disk space the whole node's undelivered audit records take (`SpoolCapacity.sums`)."""

    sums: dict[str, int]
    limit: int = UNLIMITED


NO_ROOM_TAKEN: Final = RoomTaken({})


class UseCertificate(Message, frozen=True):
    """Gives a server the operator's new certificate for the AWS API."""

    identity: TlsIdentity | None


class DrainConnections(Message, frozen=True):
    """Asks a server to close its connections to the AWS API because the node is about to stop."""

    grace_seconds: float


class ReportUses(Message, frozen=True):
    """Asks a server to report its key usage because the node is about to stop. It responds with `UsesReported`."""


class CutSpool(Message, frozen=True):
    """Asks a server to close its current file of audit records (spool segment), so that the file can be delivered. It
    responds with `SpoolCut`."""


class Finish(Message, frozen=True):
    """Asks a server to send its last responses and exit."""


class Counted(Message, frozen=True):
    """A process's uses of keys, for the rate limits. Servers send their own, and get those of all other processes."""

    node: NodeId
    counts: CallCounts


ToServer = (
    Begin | Follow | Answered | RoomTaken | UseCertificate | DrainConnections | ReportUses | CutSpool | Finish | Counted
)


# From a server.


class Hello(Message, frozen=True):
    """A server's first message: its process is hardened and may receive secrets."""


class Ready(Message, frozen=True):
    pass


class Followed(Message, frozen=True):
    has_moved: bool
    """False if a newer commit had already superseded the requested one, so the server's view is unchanged."""


class Propose(Message, frozen=True):
    """RPC that proposes a command and returns its outcome."""

    command: bytes


class Settle(Message, frozen=True):
    """RPC that returns once every node that may serve has applied the log up to an index."""

    index: LogIndex


class Administer(Message, frozen=True):
    """RPC that runs an `OperatorCall` and returns its response and receipts."""

    operation: str
    request: bytes
    caller: Caller
    request_id: bytes
    params_hash: bytes
    asked: RunningTime


class Admit(Message, frozen=True):
    question: bytes
    source: str


class ReadTrail(Message, frozen=True):
    question: bytes


Question = Propose | Settle | Administer | Admit | ReadTrail


class Asked(Message, frozen=True):
    number: int
    question: Question


class GivenUp(Message, frozen=True):
    """Cancels the RPC with this number, whose caller has stopped waiting."""

    number: int


class ApiLoad(Struct, frozen=True, array_like=True):
    """The current load on one API in one process."""

    connections: int = 0
    waiting: int = 0
    """Requests in flight."""


class Condition(Struct, frozen=True, array_like=True):
    """A snapshot of a request server's status."""

    segment: int = 1
    """Sequence number of the file to which the server is writing audit records (`Spool.opened`)."""
    trouble: str = ""
    """The reason why the server can't store audit records, or "" if it can."""
    apis: dict[str, ApiLoad] = {}
    cache_bytes: int = 0
    bugs: int = 0


class Report(Message, frozen=True):
    """A server's periodic report: its status, and its counters since the previous report."""

    condition: Condition
    spooled: dict[str, dict[str, int]]
    """Bytes of audit records written since the last report, by spool segment and account (`SpoolCapacity.hand_over`).
    Covers all closed segments."""
    recorded: list[bytes]
    """The writes whose audit records have reached this node's disk, for `MemberServices.recorded`."""
    answers: dict[str, CountsReport]
    turned_away: dict[str, int]
    """Number of rejected connections. This and `answers` are keyed by API."""
    cache_loads: int


class UsesReported(Message, frozen=True):
    pass


class SpoolCut(Message, frozen=True):
    pass


class Damaged(Message, frozen=True):
    """Reports that the server read a row that fails authentication. This stops the whole node."""

    what: str


ToMember = Hello | Ready | Followed | Asked | GivenUp | Report | UsesReported | SpoolCut | Damaged | Counted
