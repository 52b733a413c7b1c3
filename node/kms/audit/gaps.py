"""Describes the periods in which the audit trail may lack records. Times are Unix seconds."""

import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from keycluster.cluster.wire.trail import TIME_MAX, LookupEventsRequest

RESTORE: Final = "restore"
ABSENT_NODES: Final = "absent nodes"


class Gap(NamedTuple):
    first: int
    last: int
    text: str
    cause: str = ""
    """Identifies a gap that both the replicated state and the trail's files show."""


def late_node(node: str, delivered_until: int) -> Gap:
    text = (
        f"Calls at node {node} since {_utc(delivered_until)} may be missing: its audit records are overdue. An "
        "operator sees the cause in `keycluster status`."
    )
    return Gap(delivered_until, TIME_MAX, text)


def lost_node(node: str, delivered_until: int, removed_by: int) -> Gap:
    """`delivered_until` is 0 if it is unknown."""
    since = f" from {_utc(delivered_until)}" if delivered_until else ""
    text = (
        f"Calls at node {node}{since} until {_utc(removed_by)} may be missing: it was removed without confirming that "
        "it had delivered its audit records."
    )
    return Gap(delivered_until, removed_by, text, f"lost {node}")


def damaged_spool(node: str, first: int, last: int) -> Gap:
    text = f"Some calls at node {node} before {_utc(last)} are missing: their audit records were damaged on its disk."
    return Gap(first, last, text)


def restore(restored_at: int) -> Gap:
    text = (
        f"Calls before {_utc(restored_at)} may be missing: the region was then restored to an earlier state, without "
        "the audit records that its nodes hadn't delivered."
    )
    return Gap(0, restored_at, text, RESTORE)


def removed_files(last: int) -> Gap:
    return Gap(0, last, f"Calls until {_utc(last)} may be missing: retention has deleted audit files up to then.")


def own_files_only(node: str) -> Gap:
    text = (
        f"Calls at other nodes are missing: node {node} reads only the audit files on its own disk. An operator can "
        "give all nodes the same bucket or directory, with `objects` in [audit]."
    )
    return Gap(0, TIME_MAX, text, ABSENT_NODES)


def former_store(node: str, last: int) -> Gap:
    text = (
        f"Calls until {_utc(last)} may be missing: node {node} has audit files on its own disk, from before it "
        "delivered to the present store. An operator can move every node's `objects` directory there."
    )
    return Gap(0, last, text)


def absent_node(node: str, admitted: int, removed: int | None) -> Gap:
    text = (
        f"Calls at node {node} are missing: it delivered its audit files to a directory that wasn't read. Read the "
        "directories of all nodes, including removed ones."
    )
    return Gap(admitted, TIME_MAX if removed is None else removed, text, ABSENT_NODES)


def undelivered(node: str, delivered_until: int, last: int) -> Gap:
    text = (
        f"Calls since {_utc(delivered_until)} may be missing: node {node} hasn't delivered its later audit records "
        "yet. Count again in a few minutes."
    )
    return Gap(delivered_until, last, text)


def omissions_for(request: LookupEventsRequest, gaps: Iterable[Gap]) -> list[str]:
    """Describes the gaps that overlap a search's period."""
    start, end = request.start_time or 0, TIME_MAX if request.end_time is None else request.end_time
    return [gap.text for gap in overlapping(gaps, start, end)]


def overlapping(gaps: Iterable[Gap], first: float, last: float) -> list[Gap]:
    return [gap for gap in gaps if gap.first <= last and first <= gap.last]


def _utc(second: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(second))
