"""Finds the gaps that a trail's files record: nodes that were removed with undelivered records, and restores."""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from keycluster.node.audit.gaps import Gap, lost_node, restore
from keycluster.node.audit_tools.reading.excerpts import ExcerptFinder
from keycluster.node.audit_tools.reading.files import Reporter, TrailFile
from keycluster.node.audit_tools.reading.query import Query, in_time_order, matching_records

_INCIDENTS: Final = Query(operation="AuditTrailGap RestoreRegion", succeeded=True)


def recorded_gaps(files: Iterable[TrailFile], reporter: Reporter, *, uses_summaries: bool) -> Iterator[Gap]:
    """`files` are those of the region's own trail. A gap is recorded after it has ended."""
    finder = ExcerptFinder(lambda: [_INCIDENTS], uses_summaries=uses_summaries)
    found = finder.read_parts(files, partial(matching_records, _INCIDENTS), reporter)
    for time, event, _ in in_time_order(found, newest_first=False):
        if event.event_name != "AuditTrailGap":
            yield restore(int(time.timestamp()))
        elif (gap := event.response_elements) is not None:
            since = int(gap.delivered_until.timestamp()) if gap.delivered_until else 0
            yield lost_node(gap.node_id or "", since, int((gap.removed_at or time).timestamp()))
