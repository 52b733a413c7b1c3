"""What a node keeps of each answer until its record is delivered: all that a CloudTrail record shows, and no secret.

Records are made for every request, so they hold what is there already, in the order of their fields. Names, dates and
text are added when they are delivered (`cloudtrail.py`), in another process.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Final

from msgspec import Struct

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import ClusterTime

BACKING_KEY: Final = slice(19, 35)
"""Where a blob names its backing key (docs/formats.md). The id is public."""

VERSION: Final = 2
"""Of the records that this release writes."""

LOG_IN: Final = "LogIn"
JOIN: Final = "JoinRegion"
REFUSALS: Final = "RefusedRequests"
"""Events of our own, besides the operations that only operators may ask for."""
MADE_UP: Final = "?"
"""Precedes the name of an operation that isn't offered, so that a caller can't pass it off as a real event."""
DESCRIBE_TRAILS: Final = "DescribeTrails"
LIST_PUBLIC_KEYS: Final = "ListPublicKeys"
"""CloudTrail's operations that the AWS API has."""


class RequestOrigin(Struct, frozen=True, array_like=True):
    """Where the requests of one connection come from."""

    source: str = ""
    user_agent: str = ""
    tls_version: str = ""
    """Empty without TLS."""
    cipher: str = ""


class RoleSession(Struct, frozen=True, array_like=True):
    """Where a session's rights come from."""

    role: str
    """Its ARN."""
    begun: ClusterTime
    issuer: str = ""
    """Of the identity token that was shown for the role, if it was one."""


class RecordedCaller(Struct, frozen=True, array_like=True):
    """Who asked, unless it was an account's root."""

    principal: str
    identity: str
    """As in `Caller`. So is the principal."""
    session: RoleSession | None = None


class AuditRecord(Struct, frozen=True, array_like=True, gc=False):
    """One event. Of all fields only `parameters` and `shown` depend on the operation."""

    account: str
    """Whose trail it belongs to. Empty for requests of nobody known."""
    number: int
    """Counted from 1 in each incarnation for each account."""
    time: int
    """Cluster time in nanoseconds, or 0 where the node didn't know it."""
    operation: str
    request_id: str
    """By which the caller knows the answer: a UUID, or 32 hexadecimal digits. Empty if it has none."""
    access_key_id: str
    origin: RequestOrigin
    parameters: tuple[Any, ...] = ()
    """The values of `Operation.recorded`. Spooled records outlive an upgrade, so that list only grows at its end."""
    resource: str = ""
    """The ARN of the first key or role that the call was authorised for or denied on."""
    material: Any = ""
    """The key material that was used: AWS's id of it, or the id of our backing key."""
    shown: Any = None
    """What the record shows of the response."""
    error: str = ""
    message: str = ""
    event: bytes = b""
    """A change's event id (`state_machine/journal.py`). Without one the record has an id of its own."""
    count: int = 1
    """How many requests it is about: refusals of one kind are counted for a minute."""
    is_region: bool = False
    """The region did it by itself."""
    caller: RecordedCaller | None = None
    """None: the account's root."""
    shared_by: str = ""
    """In an owner's copy: the caller's account. Its own record has the number `shared_number`."""
    shared_number: int = 0
    version: int = 1
    """Release 0.2.0 wrote version 1, which ends here. Its records are rendered exactly as that release did: it may have
    delivered a part of their segment already."""
    other_resources: tuple[str, ...] = ()
    """ARNs of keys and roles besides `resource`."""
    is_applied: bool = False
    """Whether `time` is that of the write's log entry."""
    repeat_of: bytes = b""
    """The event id of another caller's write, whose outcome this request got by repeating its request id."""
    truncated: tuple[str, ...] = ()
    """The fields that were cut (`truncation.py`)."""
    is_minimal: bool = False
    """Whether the details are missing because they couldn't be encoded or decoded."""


def _nothing(_request: object) -> tuple[Any, ...]:
    return ()


def _getter(names: Sequence[str]) -> Callable[[Any], tuple[Any, ...]]:
    if not names:
        return _nothing
    if len(names) == 1:
        get = attrgetter(names[0])
        return lambda request: (get(request),)
    return attrgetter(*names)


PARAMETERS: Final[dict[str, Callable[[Any], tuple[Any, ...]]]] = {
    name: _getter(operation.recorded) for name, operation in OPERATIONS.items()
}
"""For each operation: from a request to `AuditRecord.parameters`."""
