"""What the member's process and a request server's say to each other.

Both run the same release, and nothing of this is stored or leaves the machine. So it is no format, and has no version.

    server: Hello    member: Begin    server: Ready    member: Follow    server: Followed    …
"""

from msgspec import Struct

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.types import LogIndex, RunningTime
from keycluster.node.api.response_counts import CountsReport
from keycluster.node.identity.sealing import NodeSecrets
from keycluster.node.request_server import ServerConfig


class Message(Struct, frozen=True, array_like=True, tag=True):
    def __repr__(self) -> str:
        """Many have secrets."""
        return type(self).__name__


# From the member.


class Begin(Message, frozen=True):
    config: ServerConfig
    number: int
    incarnation: str
    secrets: NodeSecrets


class Follow(Message, frozen=True):
    """The newest commit of the state is at `index`. The next `Follow` comes only after `Followed`."""

    index: LogIndex
    touched: list[tuple[int, bytes]] | None
    """All rows that may differ from the server's view. None: any may."""
    secrets: NodeSecrets | None
    """None: they are as before."""


class Answered(Message, frozen=True):
    """To the `Asked` of that number: a value, or else an error's code and message."""

    number: int
    value: bytes | None = None
    code: str = ""
    message: str = ""
    nobody_leads: bool = False


class RoomTaken(Message, frozen=True):
    """`SpoolCapacity.sums`, of the whole node."""

    sums: dict[str, int]


class ReportUses(Message, frozen=True):
    """The node is about to stop. `UsesReported` answers it."""


class CutSpool(Message, frozen=True):
    """The server closes its spool's open segment, so that it can be delivered. `SpoolCut` answers it."""


class Finish(Message, frozen=True):
    """The server lets its last answers leave, and ends."""


ToServer = Begin | Follow | Answered | RoomTaken | ReportUses | CutSpool | Finish


# From a server.


class Hello(Message, frozen=True):
    """Its process is hardened, and may be given secrets."""


class Ready(Message, frozen=True):
    pass


class Followed(Message, frozen=True):
    has_moved: bool
    """False: the newest commit was another one by then, and the server's view is where it was."""


class Propose(Message, frozen=True):
    """Its value is the outcome."""

    command: bytes


class Settle(Message, frozen=True):
    """Is answered once the index is settled."""

    index: LogIndex


class Administer(Message, frozen=True):
    """An `OperatorCall`. Its value is the response and the call's receipts."""

    operation: str
    request: bytes
    caller: Caller
    request_id: bytes
    params_hash: bytes
    asked: RunningTime


class Admit(Message, frozen=True):
    question: bytes
    source: str


Question = Propose | Settle | Administer | Admit


class Asked(Message, frozen=True):
    number: int
    question: Question


class GivenUp(Message, frozen=True):
    """Nobody waits for the answer to that `Asked` any more."""

    number: int


class ApiLoad(Struct, frozen=True, array_like=True):
    """What one API of a process holds."""

    connections: int = 0
    waiting: int = 0
    """Requests in flight."""


class Condition(Struct, frozen=True, array_like=True):
    """A request server at one moment."""

    segment: int = 1
    """`Spool.opened`."""
    trouble: str = ""
    """Why it can't keep audit records."""
    apis: dict[str, ApiLoad] = {}
    cache_bytes: int = 0


class Report(Message, frozen=True):
    """A server's condition, and what has happened since its last report."""

    condition: Condition
    spooled: dict[str, dict[str, int]]
    """`SpoolCapacity.hand_over`. It has all that is in closed segments."""
    recorded: list[bytes]
    """For `MemberServices.recorded`."""
    answers: dict[str, CountsReport]
    turned_away: dict[str, int]
    """Connections. Both are by API."""
    cache_loads: int


class UsesReported(Message, frozen=True):
    pass


class SpoolCut(Message, frozen=True):
    pass


class Damaged(Message, frozen=True):
    """The server has read a row that isn't authentic. That ends the whole node."""

    what: str


ToMember = Hello | Ready | Followed | Asked | GivenUp | Report | UsesReported | SpoolCut | Damaged
