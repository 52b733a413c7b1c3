"""Determines, from the entries that nodes apply, the real outcome of writes whose clients got no response.

A client that gives up must allow for both outcomes indefinitely, which blinds a checker that knows only as much as the
clients. After one lost response to DisableKey and one to EnableKey, no use of that key can be wrong. This module
therefore watches the nodes. A write that no node applied never happened. A write that is settled had taken effect by
then, since every node that may serve has applied all settled entries.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from keycluster.cluster.raft.messages import COMMAND, Entry
from keycluster.cluster.schema.commands import CommandMalformed, Outcome, decode_payload
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.clock import CorrectTime
from keycluster.cluster.types import LogIndex
from keycluster.node.kms.serving.api.aws import request_id_of
from keycluster.node.kms.serving.registry import request_type
from keycluster.simulations.checkers.history import NEVER, NOT_MADE, Call, History, OutcomeKind
from keycluster.simulations.checkers.partitions import MAY_BE_MADE, is_refused_for_caller
from keycluster.simulations.workload.aws_api_client import AwsApiClient

OF_NO_KEY = frozenset({"CreateKey", "CreateAccessKey", "iam:CreateAccessKey", "sts:AssumeRole"})
"""Operations whose created resource is identified only by the response."""


class _Request(NamedTuple):
    """Identifies a request. Request ids are scoped to an account."""

    account: str
    request_id: str


class UnansweredWrites:
    """Tracks applied entries to resolve the writes of unknown outcome in one run."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._seen: set[LogIndex] = set()
        self._made: dict[_Request, LogIndex] = {}  # The index of the entry that applied each write.
        self._refused: set[_Request] = set()  # Requests whose entry was applied with an error.
        self._unsettled: dict[LogIndex, _Request] = {}
        self._settled: dict[_Request, int] = {}  # The history event at which each write was settled.

    def moved(self, entries: Sequence[Entry], outcomes: Iterable[Outcome | None]) -> None:
        """Records entries that a node has applied."""
        for entry, outcome in zip(entries, outcomes, strict=True):
            if entry.index in self._seen:
                continue
            self._seen.add(entry.index)
            if entry.kind is COMMAND and outcome is not None:
                self._note(entry, outcome)

    def _note(self, entry: Entry, outcome: Outcome) -> None:
        try:
            command = decode_payload(entry.payload).command
        except CommandMalformed:
            return
        self._history.is_time_corrected |= isinstance(command.body, CorrectTime) and outcome.error_code is None
        request = _Request(command.caller.account, command.request_id.hex())
        if outcome.error_code is not None:
            self._refused.add(request)
        elif self._made.setdefault(request, entry.index) == entry.index:
            self._unsettled[entry.index] = request

    def settled(self, index: LogIndex) -> None:
        """Records that every node that may serve has applied all entries up to `index`."""
        for made in [made for made in self._unsettled if made <= index]:
            self._settled.setdefault(self._unsettled.pop(made), self._history.events)

    def resolve(self) -> None:
        """Writes the known outcomes into the history. Called at the end, when no call is in flight."""
        # A node may have applied an entry and crashed before it was observed. Then no write can be ruled out.
        all_seen = not self._seen or len(self._seen) == max(self._seen) - min(self._seen) + 1
        asked: defaultdict[_Request, list[Call]] = defaultdict(list)
        for call in self._history.calls:
            if call.request_id is not None:
                asked[_Request(call.account, _id_in_region(call.request_id, call))].append(call)
        for request, repeats in asked.items():
            for call in repeats:
                call.place = self._made.get(request, NEVER)
                is_in_doubt = call.kind is OutcomeKind.UNKNOWN or is_refused_for_caller(call)
                if is_in_doubt and call.operation in MAY_BE_MADE:
                    self._resolve(call, request, repeats, all_seen=all_seen)

    def _resolve(self, call: Call, request: _Request, repeats: Sequence[Call], *, all_seen: bool) -> None:
        others = [other for other in repeats if not _is_same(other, call)]
        if any(other.is_ok for other in others):
            call.made = NOT_MADE  # The id belongs to another write, which succeeded.
        elif others:
            return  # It isn't known which request the entry belongs to.
        elif request in self._made:
            if call.operation not in OF_NO_KEY and request in self._settled:
                call.made = self._settled[request]
        elif all_seen and not (request in self._refused and len(repeats) > 1):
            # Errors are remembered: a retry gets the response from when the first attempt was applied.
            call.made = NOT_MADE


def _is_same(call: Call, other: Call) -> bool:
    return (call.operation, call.arguments) == (other.operation, other.arguments)


def _id_in_region(name: str, call: Call) -> str:
    """Returns the request id as the region sees it. The AWS API derives it from the request and the SDK's invocation
    id."""
    api, _, request_id = name.partition("/")
    if api != AwsApiClient.kind:
        return request_id
    request = msgspec.convert(call.arguments, request_type(OPERATIONS[call.operation]), builtin_types=(bytes,))
    return request_id_of(call.operation, msgspec.json.encode(request), request_id.encode()).hex()
