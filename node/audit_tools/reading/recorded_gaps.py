"""Finds the gaps that a trail itself records: lost nodes, restores, removed files and absent nodes' directories."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final

import msgspec

from keycluster.node.audit.gaps import Gap, absent_node, lost_node, removed_files, restore
from keycluster.node.audit.node_lists import NODE_LISTS, ListedNode, decode_node_list
from keycluster.node.audit.removals import FOR_AGE, MINUTE_FORMAT, NOTES_BYTES_MAX, REMOVED, Removal
from keycluster.node.audit_tools.reading.excerpts import ExcerptFinder
from keycluster.node.audit_tools.reading.files import Reporter, TrailFile
from keycluster.node.audit_tools.reading.query import Query, in_time_order, matching_records
from keycluster.node.audit_tools.reading.sources import Source, Span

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


def removal_gaps(
    sources: Sequence[Source], accounts: Collection[str], region: str = "", *, only_early: bool = False
) -> list[Gap]:
    """Returns the period from which retention has removed any of these accounts' files. Raises OSError.

    The notes aren't verified, because a forged one can only make a result fail. Old notes are dropped, so the period
    has no start.
    """
    minutes = set[str]()
    for _, _, content in _nodes_files(sources, f"{REMOVED}/", ".jsonl", region):
        for line in content.splitlines():
            with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                note = msgspec.json.decode(line, type=Removal)
                if (not note.account or note.account in accounts) and not (only_early and note.reason == FOR_AGE):
                    # A file that fast clocks have dated in the future says nothing about the calls until then.
                    minutes.add(min(note.last, note.time.replace("-", "").replace(":", "")[: len(note.last)]))
    for minute in sorted(minutes, reverse=True):
        with suppress(ValueError):
            return [removed_files(int(datetime.strptime(minute, MINUTE_FORMAT).replace(tzinfo=UTC).timestamp()) + 59)]
    return []


def absent_nodes(sources: Sequence[Source], region: str = "") -> list[Gap]:
    """Returns a gap for each node that a node list names, and whose own list is absent. Raises OSError."""
    present, named = set[tuple[str, str]](), dict[tuple[str, str], ListedNode]()
    for its_region, writer, content in _nodes_files(sources, NODE_LISTS, ".json", region):
        present.add((its_region, writer))
        for node, listed in decode_node_list(content).items():
            # A node that was removed earlier never learnt of this one's removal.
            if listed.removed is not None or (its_region, node) not in named:
                named[its_region, node] = listed
    absent = sorted(named.keys() - present)
    return [absent_node(name[1], named[name].admitted, named[name].removed) for name in absent]


def _nodes_files(sources: Sequence[Source], folder: str, suffix: str, region: str) -> Iterator[tuple[str, str, bytes]]:
    """Yields the region, node and content of each file `REGION_NODE` in this directory."""
    for source in sources:
        for name in list(source.names([Span(folder)])):
            its_region, _, node = name.removeprefix(folder).removesuffix(suffix).partition("_")
            if name.endswith(suffix) and region in ("", its_region):
                yield its_region, node, source.read(name, NOTES_BYTES_MAX)
