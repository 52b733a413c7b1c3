"""The messages with which a node has helper processes read the delivered trail (`lookup_service.py`).

A handler builds a `TrailRequest` for the caller's account. A helper process gets it inside a `Task`, and responds with
`Reply` messages. Both ends are always of the same release.
"""

from typing import Final

from msgspec import Struct

from keycluster.cluster.environment import Bucket
from keycluster.cluster.wire.trail import LookupEventsRequest, LookupEventsResponse
from keycluster.node.kms.audit.gaps import Gap

HELPER: Final = "keycluster.trail.lookup.process"
MERGE_HELPER: Final = "keycluster.trail.lookup.merge_process"
USAGE_MONTHS: Final = 12
KEYS_PER_PART: Final = 500
"""The number of keys in one part of a usage report."""
VERIFICATION: Final = "verification"
"""The name of a verification report's only part."""
UNREADABLE_TEXT: Final = "This node can't read the audit store at the moment."


class Message(Struct, frozen=True, tag=True, array_like=True):
    """The base class of the members of tagged unions."""


class Completeness(Struct, frozen=True, array_like=True):
    """The replicated state's knowledge of undelivered and lost records (`completeness.py`)."""

    slowest: tuple[int, str] | None = None
    """The Unix time before which all members' records are delivered, and the member that is furthest behind."""
    gaps: tuple[Gap, ...] = ()


class Search(Message, frozen=True):
    """Requests one page of events."""

    account: str
    request: LookupEventsRequest
    """Validated, and without `next_token`."""
    cursor: str = ""
    """The previous page's `SearchPage.cursor`."""
    previous_node: str = ""
    """The node that returned the previous page, if it reads only its own files."""
    needs_all_files: bool = False
    now: float = 0.0
    alias_key: str = ""
    """The ARN of the key that the request's alias points to, if the account has that alias."""
    is_caller_known: bool = False
    """Whether the account has the access key, user or role that the request's `principal` names."""
    adds_custody: bool = False
    """Whether to search the custody changes in the region's trail too. Only for operators."""
    custody_since: float = 0.0
    """The time before which operators' custody changes weren't copied to the region's trail. It may be infinite."""
    is_scoped: bool = False
    """Whether the caller's scope has limited the search to custody changes, although it didn't ask for that."""
    was_always_valid: bool = False
    """Whether `principal` is one of the account's long-term access keys, and has never been deactivated."""
    completeness: Completeness = Completeness()
    own_files_only: bool = False
    """As in the response, which says so itself."""
    is_key_own: bool = False
    """Whether the account owns the key that the request names by its id."""


class CountUsage(Message, frozen=True):
    """Requests parts of the usage report. `MONTH` is a month's totals, and `MONTH/N` the Nth list of its keys."""

    account: str
    now: float
    parts: tuple[str, ...]
    may_refresh: bool
    no_summaries: bool = False
    completeness: Completeness = Completeness()
    only_month: str = ""
    """Empty for the last twelve months."""
    by_owner: bool = False
    is_audit: bool = False
    """Whether an auditor asks, whom the account's own reports must not delay."""
    only_complete: bool = False


class NewestDigest(Struct, frozen=True, array_like=True):
    name: str
    sha256: bytes
    signature: bytes


class Verify(Message, frozen=True):
    """Requests the verification report. The public key and the newest digest come from the replicated state."""

    account: str
    now: float
    days: int
    public_key: bytes | None
    newest: NewestDigest | None


TrailRequest = Search | CountUsage | Verify


class Task(Struct, frozen=True, array_like=True):
    region: str
    store: bytes | Bucket
    """A directory's path, or a bucket."""
    question: TrailRequest
    memory_bytes: int
    """The process's memory limit. It is the same in all tasks."""
    seconds: float = 0.0
    """The time after which a search returns what it has found."""
    prices: bytes = b""
    """The path of the price file, if there is one."""


class MergeTask(Struct, frozen=True, array_like=True):
    """The only message to a `MERGE_HELPER`. It responds with a `MergeStep` for each account, and a last one."""

    region: str
    store: bytes | Bucket
    day: int
    """Counted from the epoch."""
    until_hour: int
    """Only log files from before this hour of the day are merged."""
    memory_bytes: int
    closes: bool = False
    """Whether the day is closed first, and its summaries are marked as finished."""
    node: str = ""
    """Determines the order of accounts, so that nodes which merge at the same time share the work."""
    after: str = ""
    """The last account that an interrupted merge has dealt with."""


class MergeStep(Struct, frozen=True, array_like=True):
    account: str = ""
    """The account that has been dealt with. Empty in the last step."""
    failure: str = ""


class Ready(Message, frozen=True):
    """The first message of a helper process."""


class SearchPage(Message, frozen=True):
    response: LookupEventsResponse
    cursor: str
    """The position at which the search continues. Empty on the last page."""


class Progress(Message, frozen=True):
    files_read: int
    files_total: int


class ReportPart(Message, frozen=True):
    """A part of a report. Parts are small, so that a node handles them without blocking its event loop."""

    name: str
    content: bytes
    """A wire type, as zlib-compressed msgpack."""


class Finished(Message, frozen=True):
    """Ends a report."""


class Failed(Message, frozen=True):
    """Ends a search or a report with the `KmsError` of this code."""

    code: str
    message: str
    detail: str = ""
    """The cause, for the node's log. Callers mustn't learn the store's location."""


Reply = Ready | SearchPage | Progress | ReportPart | Finished | Failed
