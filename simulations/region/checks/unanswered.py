"""Finds out from the nodes what happened to changes whose callers never got an answer.

A client that gives up must assume both outcomes for ever, and a checker that knows no more than clients do goes blind:
after one lost answer to DisableKey, and one to EnableKey, no use of that key can be wrong. So this class watches what
nodes apply. A change that no node ever applied was never made. One that is settled was made by then, since every node
that may serve has applied whatever is settled.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from keycluster.cluster.raft.messages import COMMAND, Entry
from keycluster.cluster.schema.commands import CommandMalformed, Outcome, decode_payload
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import LogIndex
from keycluster.node.api.aws import request_id_of
from keycluster.node.operations.registry import request_type
from keycluster.simulations.checkers.history import NEVER, NOT_MADE, Call, History, OutcomeKind
from keycluster.simulations.checkers.partitions import MAY_BE_MADE, is_refused_for_caller
from keycluster.simulations.workload.aws_api_client import AwsApiClient

OF_NO_KEY = frozenset({"CreateKey", "CreateAccessKey", "iam:CreateAccessKey", "sts:AssumeRole"})
"""Only the answer names what these have made."""


class _Request(NamedTuple):
    """Two accounts may use the same id, and mean two requests."""

    account: str
    request_id: str


class UnansweredWrites:
    """The unanswered changes of one run."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._seen: set[LogIndex] = set()
        self._made: dict[_Request, LogIndex] = {}  # The entry that made the change.
        self._refused: set[_Request] = set()  # Those whose entry was applied, but changed nothing.
        self._unsettled: dict[LogIndex, _Request] = {}
        self._settled: dict[_Request, int] = {}  # The event in the history at which the change was settled.

    def moved(self, entries: Sequence[Entry], outcomes: Iterable[Outcome | None]) -> None:
        """A node has applied these entries."""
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
        request = _Request(command.caller.account, command.request_id.hex())
        if outcome.error_code is not None:
            self._refused.add(request)
        elif self._made.setdefault(request, entry.index) == entry.index:
            self._unsettled[entry.index] = request

    def settled(self, index: LogIndex) -> None:
        """Every node that may serve has applied all entries up to here."""
        for made in [made for made in self._unsettled if made <= index]:
            self._settled.setdefault(self._unsettled.pop(made), self._history.events)

    def resolve(self) -> None:
        """Called at the end, when nothing is under way any more. Writes into the history what is known by now."""
        # A node may have applied an entry and crashed in the same instant, unseen. Then nothing is known of any change.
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
            call.made = NOT_MADE  # The id belongs to another change, whose caller got an answer.
        elif others:
            return  # It isn't known which request the entry belongs to.
        elif request in self._made:
            if call.operation not in OF_NO_KEY and request in self._settled:
                call.made = self._settled[request]
        elif all_seen and not (request in self._refused and len(repeats) > 1):
            # A refusal is remembered: a repeat gets the answer that fitted when the first attempt was applied.
            call.made = NOT_MADE


def _is_same(call: Call, other: Call) -> bool:
    return (call.operation, call.arguments) == (other.operation, other.arguments)


def _id_in_region(name: str, call: Call) -> str:
    """The AWS API derives its request ids from the request and the SDK's id."""
    api, _, request_id = name.partition("/")
    if api != AwsApiClient.kind:
        return request_id
    request = msgspec.convert(call.arguments, request_type(OPERATIONS[call.operation]), builtin_types=(bytes,))
    return request_id_of(call.operation, msgspec.json.encode(request), request_id.encode()).hex()
