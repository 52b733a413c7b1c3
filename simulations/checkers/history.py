"""The history of a run, which every checker reads: all calls, with their clients, times and outcomes.

Request and response fields have AWS's names, and binary fields are `bytes`, whichever API the call used. `plain`
converts a request or response to this form.

Calls are ordered by event number (`began` and `ended`), not by time, because under a virtual clock a response and the
next request can share a nanosecond. Call `begin` before the request can have been sent, and `end` immediately after the
response arrives.

An outcome that is in doubt must be recorded as *unknown*. Claiming more than is known causes false findings.
"""

import base64
import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Self

import msgspec

from keycluster.client.errors import NodeNotTrusted, NodesUnreachable, RequestTooLarge
from keycluster.cluster.wire.errors import KmsError, ThrottlingException
from keycluster.cluster.wire.operations import Shape
from keycluster.node.kms.audit.spool import FAILED_TEXT, HUNG_TEXT
from keycluster.node.kms.audit.spool_capacity import DISK_FULL_TEXT
from keycluster.node.kms.upkeep.consensus.disk_space import NO_ROOM_TEXT

type Members = dict[str, Any]
"""The fields of a request or response, under AWS's names. Values are strings, numbers, bytes, lists and nested
dictionaries."""

REGISTER: Final = "register"
"""The `Call.key` of calls on the core simulator's single register."""

NEVER: Final = 2**62
"""An event number after all others. It is the end of a call that never returned."""

NOT_MADE: Final = -1
"""The value of `Call.made` for a write that no node applied."""

_BYTES: Final = "base64"


class OutcomeKind(StrEnum):
    OK = "ok"
    REFUSED = "refused"  # A definite error response. It depends on the state, and the call had no effect.
    UNKNOWN = "unknown"  # Timeout or lost connection. The call may take effect at any time after it began.
    FAILED = "failed"  # Definitely had no effect, and reveals nothing about the state. Can be retried.


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a call, as its caller saw it."""

    kind: OutcomeKind
    value: Any = None
    """The response's fields, if the kind is OK."""
    code: str = ""
    """AWS's error name if the kind is REFUSED or FAILED. A human-readable reason if it is UNKNOWN."""


def ok(value: Any = None) -> Outcome:
    return Outcome(OutcomeKind.OK, value=value)


def refused(code: str) -> Outcome:
    return Outcome(OutcomeKind.REFUSED, code=code)


def unknown(why: str = "") -> Outcome:
    return Outcome(OutcomeKind.UNKNOWN, code=why)


def failed(code: str = "") -> Outcome:
    return Outcome(OutcomeKind.FAILED, code=code)


AUDIT_DISK: Final = "ThrottlingException (audit disk)"
"""An operator's calls are throttled until the record of its login is on disk. Disk faults explain only this kind."""
_AUDIT_DISK_TEXTS: Final = (FAILED_TEXT, HUNG_TEXT, DISK_FULL_TEXT)


def outcome_of(error: Exception) -> Outcome:
    """Classifies an exception from a call: either an error response from a node or an error in the client itself."""
    if isinstance(error, KmsError):
        if isinstance(error, ThrottlingException) and error.message.startswith(_AUDIT_DISK_TEXTS):
            return failed(AUDIT_DISK)
        if error.retryable:
            return unknown(error.code) if error.may_be_made else failed(error.code)
        if error.message == NO_ROOM_TEXT:  # A full disk reveals nothing about the key.
            return failed(error.code)
        return refused(error.code)
    if isinstance(error, NodesUnreachable | NodeNotTrusted | RequestTooLarge):
        return failed(type(error).__name__)
    return unknown(type(error).__name__)


def plain(shape: Shape) -> Members:
    """Converts a request or response to the form in which a history stores it."""
    members: Members = msgspec.to_builtins(shape, builtin_types=(bytes,))
    return members


@dataclass(slots=True, eq=False)
class Call:
    """One call, with its outcome if it has one."""

    number: int
    """The call's index in the history. Calls are numbered from 0 in the order in which they began."""
    client: str
    operation: str
    key: str | None
    """The subject of the call, used to partition the history: a key id (not an ARN), an alias name including `alias/`,
    or `REGISTER`.

    None if the call isn't about a single key, and for CreateKey until the response names the key.
    """
    arguments: Members
    """The request's fields."""
    invoked_ns: int
    began: int
    """The event number of the call's start."""
    request_id: str | None = None
    """The idempotency id of a write. Calls that share it are retries of one request."""
    returned_ns: int | None = None
    """None until the response arrives. Stays None if the history ends first."""
    ended: int = NEVER
    outcome: Outcome | None = None
    made: int = NEVER
    """For a write of unknown outcome: the event number by which all nodes had applied it, or `NOT_MADE` if none did.
    Stays `NEVER` unless the nodes' applied log entries reveal the outcome."""
    place: int = NEVER
    """A write's position among all writes, if the nodes' applied log entries reveal it. The linearizability search
    tries this order first, which affects only its speed."""
    node: str | None = None
    """The node that responded, if known."""
    access_key_id: str | None = None
    """The caller's access key id. None if that access key is never deactivated in this run."""
    account: str = ""
    """The caller's account. Empty if the run has only one, and for actions that the region takes by itself."""
    follows_correction: bool = False
    """Whether cluster time was set back before the response. That ends sessions and tokens, and moves dates."""

    @property
    def kind(self) -> OutcomeKind:
        """The kind of outcome. A call without a response is UNKNOWN, since it may still take effect."""
        return OutcomeKind.UNKNOWN if self.outcome is None else self.outcome.kind

    @property
    def is_ok(self) -> bool:
        return self.outcome is not None and self.outcome.kind is OutcomeKind.OK

    @property
    def value(self) -> Any:
        """The response's fields, or None if there was no response."""
        return None if self.outcome is None else self.outcome.value

    @property
    def code(self) -> str:
        return "" if self.outcome is None else self.outcome.code

    def describe(self) -> str:
        """Returns a one-line description for reports, without plaintexts."""
        answer = "no answer" if self.outcome is None else " ".join(filter(None, (self.kind.value, self.code)))
        about = "" if self.key is None else f" {self.key}"
        at = "" if self.node is None else f" at {self.node}"
        end = "…" if self.returned_ns is None else f"{self.returned_ns / 1e9:.6f}"
        return (
            f"#{self.number} {self.client} {self.operation}{about}{at} [{self.invoked_ns / 1e9:.6f}, {end}]: {answer}"
        )

    def to_json(self) -> dict[str, Any]:
        outcome = self.outcome
        return {
            "number": self.number,
            "client": self.client,
            "operation": self.operation,
            "key": self.key,
            "arguments": _to_json(self.arguments),
            "invoked_ns": self.invoked_ns,
            "began": self.began,
            "request_id": self.request_id,
            "returned_ns": self.returned_ns,
            "ended": None if self.ended == NEVER else self.ended,
            "outcome": None
            if outcome is None
            else {"kind": outcome.kind.value, "value": _to_json(outcome.value), "code": outcome.code},
            "made": None if self.made == NEVER else self.made,
            "node": self.node,
            "access_key_id": self.access_key_id,
            "account": self.account,
        }

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Self:
        outcome = value["outcome"]
        return cls(
            **{
                **value,
                "arguments": _from_json(value["arguments"]),
                "ended": NEVER if value["ended"] is None else value["ended"],
                "made": NEVER if value.get("made") is None else value["made"],
                "outcome": None
                if outcome is None
                else Outcome(OutcomeKind(outcome["kind"]), _from_json(outcome["value"]), outcome["code"]),
            }
        )


@dataclass(slots=True)
class History:
    """All calls of a run, in the order in which they began."""

    calls: list[Call] = field(default_factory=list)
    events: int = 0
    is_time_corrected: bool = False

    def begin(
        self,
        now_ns: int,
        client: str,
        operation: str,
        key: str | None,
        arguments: Members,
        *,
        request_id: str | None = None,
        access_key_id: str | None = None,
        account: str = "",
    ) -> Call:
        """Records a call, before anything of its request can have been sent. `now_ns` is the run's clock."""
        number, began = len(self.calls), self.events
        call = Call(
            number,
            client,
            operation,
            key,
            arguments,
            now_ns,
            began,
            request_id,
            access_key_id=access_key_id,
            account=account,
        )
        self.events += 1
        self.calls.append(call)
        return call

    def end(
        self, call: Call, now_ns: int, outcome: Outcome, node: str | None = None, *, key: str | None = None
    ) -> None:
        """Records the outcome. Pass `key` if only the response identifies the key, as with CreateKey."""
        call.returned_ns = now_ns
        call.ended = self.events
        self.events += 1
        call.outcome = outcome
        call.follows_correction = self.is_time_corrected
        call.node = node
        if key is not None:
            call.key = key

    def by_key(self) -> dict[str, list[Call]]:
        """Returns the calls on each key, in order. Omits calls that aren't about a single key."""
        found: dict[str, list[Call]] = {}
        for call in self.calls:
            if call.key is not None:
                found.setdefault(call.key, []).append(call)
        return found

    def by_account(self) -> list[History]:
        """Returns one history per account, with the account's calls and the region's own actions on the keys in them.

        Calls keep their numbers.
        """
        accounts = list(dict.fromkeys(call.account for call in self.calls if call.account))
        if not accounts:
            return [self]
        about = {(call.account, call.key) for call in self.calls}

        def concerns(call: Call, account: str) -> bool:
            return call.account == account or (not call.account and (account, call.key) in about)

        return [History([call for call in self.calls if concerns(call, account)], self.events) for account in accounts]

    def counts(self) -> Counter[str]:
        """Counts calls by operation and outcome: `Encrypt ok`, `Encrypt refused DisabledException`, `CreateKey
        unknown`."""
        return Counter(
            f"{call.operation} {call.kind.value}" + (f" {call.code}" if call.kind is OutcomeKind.REFUSED else "")
            for call in self.calls
        )

    def to_json_lines(self) -> Iterable[str]:
        """Returns one line of JSON per call. `from_json_lines` reads them."""
        return (json.dumps(call.to_json()) for call in self.calls)

    @classmethod
    def from_json_lines(cls, lines: Iterable[str]) -> Self:
        """Parses the output of `to_json_lines`. Raises `ValueError`, `KeyError` or `TypeError` for malformed input."""
        calls = [Call.from_json(json.loads(line)) for line in lines if line.strip()]
        numbers = [call.began for call in calls] + [call.ended for call in calls if call.ended != NEVER]
        return cls(calls, max(numbers, default=-1) + 1)


def _to_json(value: Any) -> Any:
    if isinstance(value, bytes):
        return {_BYTES: base64.b64encode(value).decode()}
    if isinstance(value, Mapping):
        return {str(name): _to_json(member) for name, member in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(member) for member in value]
    return value


def _from_json(value: Any) -> Any:
    if isinstance(value, dict):
        if value.keys() == {_BYTES}:
            return base64.b64decode(value[_BYTES])
        return {name: _from_json(member) for name, member in value.items()}
    if isinstance(value, list):
        return [_from_json(member) for member in value]
    return value
