"""Requests and responses for searching, counting and verifying an account's delivered audit trail.

`LookupEvents` has CloudTrail's fields (botocore's model, 2013-11-01) and further filters. The other operations exist
only in the native API. Fields are named and encoded like those in operations.py.
"""

from typing import Annotated, Final

from keycluster.cluster.wire.constraints import Length, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

CONSOLE_USER_AGENT: Final = "keycluster-console"
SEARCH_VERSION: Final = 4
"""This release's `LookupEventsResponse.search_version`."""
TIME_MAX: Final = 253_370_764_800
"""The latest time in a request: the start of the year 9999."""

FilterText = Annotated[str, Length(1, 2_048)]


class LookupAttribute(Shape, frozen=True, kw_only=True):
    attribute_key: str
    """`AccessKeyId`, `EventId`, `EventName`, `EventSource`, `ReadOnly`, `ResourceName`, `ResourceType` or
    `Username`."""
    attribute_value: str
    """The exact value, as in the fields of `TrailEvent`."""


class LookupEventsRequest(Shape, frozen=True, kw_only=True):
    """An event must match all filters."""

    lookup_attributes: tuple[LookupAttribute, ...] | None = None
    """CloudTrail's filters: up to eight, or one in the AWS API."""
    key: FilterText | None = None
    """A key id or ARN, or an alias, which stands for every key that it points to or has pointed to."""
    billed_key_only: bool | None = None
    """With `key`: leaves out the calls that no bill counts for it, such as a ReEncrypt from it to another key."""
    principal: FilterText | None = None
    """An account, an access key id, `root`, `user/NAME`, `role/NAME`, `assumed-role/ROLE/SESSION`, an ARN,
    `web-identity/SUBJECT`, `certificate/NAME` or `trust-anchor/ID`. A caller includes the sessions that descend from
    it, and a user its other names."""
    own_calls_only: bool | None = None
    """Leaves out those sessions and names."""
    total_of: FilterText | None = None
    """The principal of one total by role, such as a user's ARN or one that ends in `assumed-role/ROLE/*`. Only the
    calls in that total match."""
    started_by: FilterText | None = None
    """With `total_of`: the first of that total's `session_origin`, if it has any."""
    resource: FilterText | None = None
    """An IAM resource: `user/NAME`, `group/NAME`, `role/NAME`, `policy/NAME`, `oidc-provider/HOST`, the ARN of one of
    these, or an access key id."""
    operation: FilterText | None = None
    """An operation such as `Decrypt` or `kms:Decrypt`, or a pattern such as `iam:Put*`."""
    result: FilterText | None = None
    """`success`, `error`, or an error code such as `AccessDenied`."""
    writes_only: bool | None = None
    custody_only: bool | None = None
    """Searches only the region's custody changes, whoever made them. Needs an operator's access key."""
    hide_console_reads: bool | None = None
    """Leaves out the successful reads of metadata whose client claimed to be this account's web console."""
    start_time: UnixSeconds | None = None
    end_time: UnixSeconds | None = None
    """Both times are inclusive."""
    event_category: str | None = None
    """`insight` finds nothing, because there are no Insights events."""
    max_results: int | None = None
    """1 to 200, or to 50 in the AWS API. The default is 50. A page may have fewer, or none, and not be the last."""
    interval_seconds: Annotated[int, Range(1, 366 * 86_400)] | None = None
    """Returns `counts` for intervals of this length, instead of `events`."""
    group_by_caller: bool | None = None
    """Returns `callers` instead of `events`."""
    next_token: str | None = None
    """The previous response's `next_token`. The filters must be the same."""
    group_by_role: bool | None = None
    """With `group_by_caller`: counts a role's sessions with the same origin as one caller. That is much faster, because
    the trail's summaries have those counts."""
    no_summaries: bool | None = None
    """Reads the trail's files instead of their summaries, which aren't signed."""
    in_all_accounts: bool | None = None
    """Says that the caller repeats this search in every account. The response then leaves out the copies of calls that
    the search finds in their own account's trail, and has `doubts`."""
    key_material_id: FilterText | None = None
    """One material of a key, as a call's source or destination. Give `key` too: that is faster, and shows whether this
    trail has all calls."""


class EventResource(Shape, frozen=True, kw_only=True):
    resource_type: str
    """`AWS::KMS::Key`, or `AWS::IAM::` and `User`, `Group`, `Role`, `Policy`, `AccessKey` or `OIDCProvider`."""
    resource_name: str
    """An ARN, a name or an access key id. As in AWS, an IAM resource may be listed by both its ARN and its name."""


class TrailEvent(Shape, frozen=True, kw_only=True):
    """An audit record. The fields up to `cloud_trail_event` are CloudTrail's."""

    event_id: str
    event_name: str
    read_only: str
    """`true` or `false`."""
    access_key_id: str | None = None
    event_time: UnixSeconds
    event_source: str
    username: str | None = None
    """`root`, a user's name, a role session's name, or an identity token's subject."""
    resources: tuple[EventResource, ...]
    cloud_trail_event: str
    """The whole record, as JSON."""
    principal: str | None = None
    """The caller's ARN. For a caller in another account, only that account's id."""
    operation: str | None = None
    """The operation's unique name, such as `Decrypt` or `iam:CreateUser`."""
    key: str | None = None
    """The ARN or id of the key that the call reached."""
    error_code: str | None = None
    source_address: str | None = None
    alias: str | None = None
    """The alias that the call named, or else one that `key` has now."""
    session_origin: tuple[str, ...] = ()
    """The callers that the caller's session descends from, oldest first: ARNs of the account's users and roles, other
    accounts' ids, `web-identity/SUBJECT` and `certificate/NAME`."""


class CallerEvents(Shape, frozen=True, kw_only=True):
    """One caller's matching events of one operation."""

    events: int
    """A record with a `count`, such as `RefusedRequests`, adds that many, here and in `EventCount`."""
    errors: int
    """The number of those events that have an error code."""
    first_time: UnixSeconds
    latest: TrailEvent
    is_by_role: bool = False
    """Whether `group_by_role` applied. If so, `latest` names no session, and its `cloud_trail_event` has only the
    event's id, time, operation, caller and keys. Search for that id and time to get the whole record."""


class EventCount(Shape, frozen=True, kw_only=True):
    """The matching events of one interval."""

    start_time: UnixSeconds
    """A multiple of `interval_seconds`."""
    events: int
    errors: int
    """The number of those events that have an error code."""


class LookupEventsResponse(Shape, frozen=True, kw_only=True):
    events: tuple[TrailEvent, ...]
    """Newest first."""
    counts: tuple[EventCount, ...] = ()
    """Newest first, without empty intervals. Add up the counts of all pages."""
    callers: tuple[CallerEvents, ...] = ()
    """In no order. A caller and operation may appear repeatedly, in one page or several: add them up."""
    next_token: str | None = None
    """Absent on the last page."""
    searched_until: UnixSeconds | None = None
    """All matching events after this time have been returned. Absent on the last page."""
    node: str = ""
    """The node that responded. Further pages are fastest there: use `client.at(node)`."""
    own_files_only: bool = False
    """Whether the node reads only the files that it delivered itself, so that other nodes' records are missing."""
    unreadable_files: int = 0
    """The number of damaged files that this page skipped."""
    notes: tuple[str, ...] = ()
    """The keys, sessions and names to which the filters were extended."""
    omissions: tuple[str, ...] = ()
    """The events that the filters ask for, but that the search can't find."""
    trail_start: UnixSeconds | None = None
    """On the last page: the start of the trail's first day, if the search reaches back further."""
    search_version: int = 1
    """The node's `SEARCH_VERSION`. Clients of release 0.8.0 take a page without it for an incomplete one."""
    complete_until: UnixSeconds | None = None
    """All nodes had delivered their records from before this time when the search began, apart from `omissions`.
    Absent if that is unknown, as with `own_files_only`."""
    slowest_node: str | None = None
    """The node whose deliveries limit `complete_until`."""
    accounts: tuple[str, ...] = ()
    """The accounts whose trails were searched. That of `000000000000` has the region's custody changes."""
    doubts: tuple[str, ...] = ()
    """With `in_all_accounts`: omissions that apply only if every account reports them, such as an unknown caller."""
    alias_keys: tuple[str, ...] = ()
    """With `in_all_accounts`: the ARNs of this account's keys for which an alias in `key` stands. A ReEncrypt between
    two accounts' such keys is in both results."""


class ReportStatus(Shape, frozen=True, kw_only=True):
    """The state of a report that a node computes in the background, and caches."""

    node: str
    """The node that responded. Poll the same node, with `client.at(node)`."""
    computed_at: UnixSeconds | None = None
    """When the node started to compute the report in this response. Absent if there is no report yet."""
    is_running: bool = False
    """Whether the node is computing a newer report."""
    files_read: int = 0
    files_total: int = 0
    """The progress of that computation."""
    own_files_only: bool = False
    """Whether the node reads only the files that it delivered itself, so that other nodes' records are missing."""


class GetUsageRequest(Shape, frozen=True, kw_only=True):
    month: Annotated[str, Length(7, 7), Pattern(r"^[0-9]{4}-(0[1-9]|1[0-2])$")] | None = None
    """One of the last twelve months, such as `2026-12`. The default is the current month."""
    limit: Annotated[int, Range(1, 500)] | None = None
    """The number of `keys` in a page. The default is 50."""
    marker: Annotated[str, Length(1, 256)] | None = None
    """The previous response's `next_marker`."""
    no_summaries: bool | None = None
    """Counts the trail's files instead of their summaries, which aren't signed."""
    only_month: bool | None = None
    """Counts only `month`, which is up to twelve times as fast."""
    is_cached: bool | None = None
    """Returns the node's last report, and starts no new count."""
    by_owner: bool | None = None
    """Counts a successful call with a key for the key's account, instead of the caller's."""
    only_complete: bool | None = None
    """Counts only the calls before the time up to which all nodes have delivered their records. A search that ends
    there finds the same calls, however much later it runs."""


class OperationUsage(Shape, frozen=True, kw_only=True):
    operation: str
    calls: int
    refused: int
    """The number of those calls that were rejected."""
    cost: str | None = None
    """These calls' share of the bill, as a decimal number. All costs are absent if the region has no prices."""


class KeyUsage(Shape, frozen=True, kw_only=True):
    key_id: str
    """Empty for calls that didn't reach a key."""
    calls: int
    refused: int
    key_hours: int
    cost: str | None = None
    """The share of the bill for the key's calls and key-hours."""
    operations: tuple[OperationUsage, ...] = ()
    region: str = ""
    created: UnixSeconds | None = None
    """Absent if the key is older than the trail, or has no key-hours."""
    rotations: int = 0


class MonthUsage(Shape, frozen=True, kw_only=True):
    month: str
    calls: int
    refused: int
    key_hours: int
    cost: str | None = None
    """The bill's total."""
    is_incomplete: bool = False
    """Whether the month has `omissions`."""


class BillLine(Shape, frozen=True, kw_only=True):
    item: str
    quantity: int
    unit: str
    free: int
    price: str
    amount: str


class GetUsageResponse(Shape, frozen=True, kw_only=True):
    status: ReportStatus
    month: str
    """The month that `operations`, `keys`, `bill` and `remarks` are about."""
    months: tuple[MonthUsage, ...] = ()
    """The totals of the last twelve months, oldest first. With `only_month`, they may be just that month's."""
    currency: str | None = None
    operations: tuple[OperationUsage, ...] = ()
    keys: tuple[KeyUsage, ...] = ()
    """Keys with the most calls come first."""
    key_count: int = 0
    """The number of `keys` in all pages."""
    bill: tuple[BillLine, ...] = ()
    remarks: tuple[str, ...] = ()
    """Caveats about the numbers."""
    next_marker: str | None = None
    unreadable_files: int = 0
    """The number of damaged files, whose calls are missing."""
    omissions: tuple[str, ...] = ()
    """The calls that the month lacks, or may lack. Unless this is empty, the numbers and the bill may be too low."""
    is_by_owner: bool = False
    """Whether `by_owner` applied."""
    counted_until: UnixSeconds | None = None
    """With `only_complete`: calls from this time on aren't counted. Absent if the node doesn't know such a time."""


class VerifyTrailRequest(Shape, frozen=True, kw_only=True):
    days: Annotated[int, Range(1, 366)] | None = None
    """The number of days to verify, including today, in UTC. The default is 7."""


class TrailFinding(Shape, frozen=True, kw_only=True):
    file: str
    problem: str


class VerifyTrailResponse(Shape, frozen=True, kw_only=True):
    status: ReportStatus
    verdict: str | None = None
    """`sound`, `broken` or `incomplete`, as in `keycluster audit verify`. Absent if there is no report yet."""
    since: UnixSeconds | None = None
    digests: int = 0
    files: int = 0
    unsigned_files: int = 0
    """The number of files that are too recent to have a digest."""
    findings: tuple[TrailFinding, ...] = ()
    """The first 100 problems."""
    finding_count: int = 0
    fingerprint: str | None = None
    """The fingerprint of the region's digest key, against which the signatures were checked."""
    is_partial: bool = False
    """Whether the period had too many files for a node, so that `since` is later than asked. A finding says so too."""
