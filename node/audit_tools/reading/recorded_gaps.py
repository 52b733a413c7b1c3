"""Finds the gaps that a trail's files record: nodes that were removed with undelivered records, and restores."""

from collections.abc import Iterator, Sequence
from typing import Final

from keycluster.node.audit.gaps import Gap, lost_node, restore
from keycluster.node.audit_tools.reading.excerpts import ExcerptFinder
from keycluster.node.audit_tools.reading.files import Reporter, TrailFile
from keycluster.node.audit_tools.reading.query import Query, search

_INCIDENTS: Final = Query(operation="AuditTrailGap RestoreRegion", succeeded=True)


def recorded_gaps(files: Sequence[TrailFile], reporter: Reporter, *, uses_summaries: bool) -> Iterator[Gap]:
    """`files` are those of the region's own trail. A gap is recorded after it has ended."""
    finder = ExcerptFinder(lambda: [_INCIDENTS], uses_summaries=uses_summaries)
    for time, event, _ in search(files, _INCIDENTS, newest_first=False, reporter=reporter, read=finder.read_parts):
        if event.event_name != "AuditTrailGap":
            yield restore(int(time.timestamp()))
        elif (gap := event.response_elements) is not None:
            since = int(gap.delivered_until.timestamp()) if gap.delivered_until else 0
            yield lost_node(gap.node_id or "", since, int((gap.removed_at or time).timestamp()))
