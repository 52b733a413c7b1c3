"""A white-box check of contract 6: every response that left a node is audited, and so is every applied write.

Each node numbers its records per account, so it is enough to track the highest number whose response was sent. At the
end, all records up to that number must exist in the node's spool or in delivered files.
"""

import gzip
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from keycluster.cluster.environment import StoredObject
from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.schema.commands import NO_REQUEST_ID, Caller, CommandMalformed, Outcome, decode_payload
from keycluster.cluster.schema.multi_region.reports import ReceiveKeyReport
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import StateReader, Table
from keycluster.cluster.state_machine.audit.journal import event_at, event_of
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.cloudtrail import CloudTrailWriter, event_id
from keycluster.node.kms.audit.frames import Damage, parse_segment_name, read_segment
from keycluster.node.kms.audit.gate import Leave, Released, is_journaled
from keycluster.node.kms.audit.record import RequestOrigin
from keycluster.node.kms.audit.spool import Judged, RecordNotDurable
from keycluster.node.kms.request_server import RequestServer
from keycluster.simulations.region.node import ExpectedExit, SimNode

CHECKER: Final = "audit"


class AuditWatch:
    """Tracks the responses and writes of one run, and checks at the end that each has an audit record."""

    def __init__(self, found: Callable[[str, str], None]) -> None:
        self._found = found
        self._left: dict[tuple[str, str, str], int] = {}
        """The highest record number whose response was sent, by node, incarnation and account."""
        self._changes: dict[str, str] = {}
        """The command name of each applied write, by event id."""
        self._lossy: set[str] = set()
        """Nodes whose disks have lost data."""

    def started(self, node: SimNode, server: RequestServer) -> None:
        """Instruments a newly started request server to observe its responses."""
        if node.rotten or ExpectedExit.OLD_DISK in node.excuses:
            self._lossy.add(node.name)
        gate, trail = server.gate, server.trail
        pass_out, try_record, note, when_kept = gate.pass_out, gate.try_record, trail.note, trail.when_kept
        place = node.name, server.spool.incarnation
        noted: list[tuple[str, int]] = []
        refusals = [""]  # A stack whose top is the spool's error for the responses being sent, or "".

        def watched_when_kept(then: Judged, *, lingers: bool = False) -> None:
            def judged(refusal: str) -> None:
                refusals.append(refusal)
                then(refusal)
                refusals.pop()

            when_kept(judged, lingers=lingers)

        def watched_note(
            answer: CallResult, caller: Caller, origin: RequestOrigin, request_id: str, time: int = 0
        ) -> bytes:
            event = note(answer, caller, origin, request_id, time)
            if event and is_journaled(answer):  # The journal or a record must have it, as for any applied write.
                self._changes[_text(event)] = answer.operation
            else:
                noted.append((caller.account, trail._numbers[caller.account]))
            return event

        def watched_pass_out(
            answers: Sequence[CallResult], origin: RequestOrigin, then: Leave, request_ids: Sequence[str] = ()
        ) -> None:
            nonlocal noted
            mine = noted = []  # The gate records all responses before it sends any.

            def leave(released: Released) -> None:
                if not refusals[-1]:  # Errors are sent anyway, and are audited if the node survives.
                    self._leave(place, mine)
                then(released)

            pass_out(answers, origin, leave, request_ids)

        # Both callers of `note` must begin a list. Otherwise their record would count as sent with an earlier response.
        async def watched_try_record(event: str, caller: Caller, origin: RequestOrigin) -> RecordNotDurable | None:
            nonlocal noted
            mine = noted = []
            if (delayed := await try_record(event, caller, origin)) is None:
                self._leave(place, mine)
            return delayed

        trail.note, trail.when_kept = watched_note, watched_when_kept  # type: ignore[method-assign]
        gate.pass_out, gate.try_record = watched_pass_out, watched_try_record  # type: ignore[method-assign]

    def _leave(self, place: tuple[str, str], noted: Iterable[tuple[str, int]]) -> None:
        """Records that the responses with these audit records are being sent."""
        for account, number in noted:
            self._left[(*place, account)] = max(number, self._left.get((*place, account), 0))

    def applied(self, entries: Sequence[Entry], outcomes: Sequence[Outcome | None]) -> None:
        """Records the writes among entries that a node has applied."""
        for entry, outcome in zip(entries, outcomes, strict=True):
            if entry.kind is not EntryKind.COMMAND or outcome is None or outcome.error_code is not None:
                continue
            try:
                command = decode_payload(entry.payload).command
            except CommandMalformed:
                continue
            caller = command.caller
            if caller.is_region and not COMMANDS[type(command.body)].event:
                continue
            if isinstance(command.body, ReceiveKeyReport) and outcome.ok == msgspec.msgpack.encode(None):
                continue  # An acknowledgement, which changes nothing that a user can see.
            has_id = command.request_id != NO_REQUEST_ID
            event = _text(event_of(caller.requester, command.request_id) if has_id else event_at(entry.index))
            if outcome.receipt is not None:
                event = _text(outcome.receipt.event)
            self._changes[event] = type(command.body).__name__

    def intact(self, nodes: Iterable[SimNode]) -> Collection[str]:
        """Returns the names of the `nodes` whose disks have never lost synced data."""
        return {node.name for node in nodes if not _is_lossy(node)} - self._lossy

    def look(self, nodes: Iterable[SimNode], objects: Mapping[str, StoredObject], state: StateReader) -> None:
        """Checks that all tracked responses and writes have a record. Called at the end, when the region is
        quiescent."""
        events = {_text(event) for event, _ in state.scan(Table.CHANGES, limit=1_000_000)}
        numbers = dict[tuple[str, str], set[int]]()
        self._lossy.update(node.name for node in nodes if _is_lossy(node))
        for incarnation, account, number, event in (*_spooled(nodes), *_delivered(objects)):
            numbers.setdefault((incarnation, account), set()).add(number)
            events.add(event)
        for (name, incarnation, account), newest in self._left.items():
            missing = set(range(1, newest + 1)) - numbers.get((incarnation, account), set())
            if missing and name not in self._lossy:
                self._found(
                    CHECKER, f"{name} has answered {account or 'nobody'} without a record: {sorted(missing)[:5]}"
                )
        if not self._lossy:
            for event in sorted(self._changes.keys() - events)[:3]:
                self._found(CHECKER, f"{self._changes[event]} is on no record: {event}")


def _is_lossy(node: SimNode) -> bool:
    return bool(node.rotten or node.excuses & {ExpectedExit.OLD_DISK, ExpectedExit.DISK_FAILS})


_Found = tuple[str, str, int, str]
"""A record's incarnation, account, number and event id."""


def _spooled(nodes: Iterable[SimNode]) -> Iterator[_Found]:
    for node in nodes:
        for path, content in node.disk.files().items():
            segment = parse_segment_name(path.name)
            if segment is not None:
                writer = CloudTrailWriter("", node.name, segment[0])
                for part in read_segment(content):
                    if not isinstance(part, Damage):
                        yield from ((segment[0], one.account, one.number, event_id(one, writer)) for one in part)


def _delivered(objects: Mapping[str, StoredObject]) -> Iterator[_Found]:
    for name, stored in objects.items():
        if "/CloudTrail/" in name:
            for event in msgspec.json.decode(gzip.decompress(stored.content))["Records"]:
                chain: dict[str, Any] = event["additionalEventData"]["keycluster"]
                yield chain["incarnation"], event["recipientAccountId"], chain["number"], event["eventID"]


def _text(event: bytes) -> str:
    digits = event.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
