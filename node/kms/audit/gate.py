"""The audit gate: both APIs pass their responses through it before sending them (design.md, contract 6).

Responses wait here until their audit records are on disk. Concurrent responses share one sync (group commit).
If the records can't be written, the responses are replaced with errors that tell the client to try another node.

A root's or user's successful write doesn't wait, because the region's journal already has it on a majority's disks. It
leaves the journal only after its record is synced. If this node fails first, `write_auditor.py` records it.

The servers encode only values of type `Released`, which only the gate creates, so mypy detects any code that bypasses
it.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NewType

from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import (
    KmsError,
    KMSInternalException,
    KMSInvalidStateException,
    ThrottlingException,
)
from keycluster.node.kms.audit.call_result import CallResult, StoreMaterial
from keycluster.node.kms.audit.lookup_messages import UNREADABLE_TEXT
from keycluster.node.kms.audit.record import LOG_IN, RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.refusals import RefusalCounter
from keycluster.node.kms.audit.spool import RecordNotDurable
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity

Released = NewType("Released", Sequence[CallResult])
"""Results that may be sent now. Only `Gate.pass_out` creates them."""
Leave = Callable[[Released], None]
"""A callback that sends responses. It must not block or raise."""

STATUS: Final = "NodeStatus"
"""The one operation that succeeds even if it can't be audited, so that operators can diagnose the node."""
_THROTTLED: Final = ThrottlingException.code


def _forget(_event: bytes) -> None:
    return


def _no_store(store: str) -> KmsError:
    return KMSInvalidStateException(f"There is no custom key store {store}.")


class Gate:
    """Holds back responses until their audit records are durable. A node's servers share one gate."""

    def __init__(
        self,
        trail: AuditRecorder,
        *,
        recorded: Callable[[bytes], None] = _forget,
        store_refusal: Callable[[str], KmsError | None] = _no_store,
        material_refusal: Callable[[StoreMaterial], KmsError | None] = lambda _material: None,
        room: SpoolCapacity | None = None,
    ) -> None:
        """`recorded` is called with the event id of each write whose record is on disk.

        `store_refusal` returns the error that replaces results from a disconnected custom key store, or None if it is
        connected. `material_refusal` does the same for disabled material. `room` is the spool's capacity; rejected
        calls of an account that has none left are only counted.
        """
        self._room = room or SpoolCapacity()
        self._store_refusal = store_refusal
        self._material_refusal = material_refusal
        self._trail = trail
        self._recorded = recorded
        self.small = RefusalCounter(trail)
        self.passed = 0
        self.refusals: Counter[str] = Counter()
        """Rejected calls by error code. Clients can't add codes, so the counter stays small."""

    def count_refusal(self, origin: RequestOrigin, refusal: KmsError) -> None:
        """Counts a rejection of an unauthenticated caller."""
        self.refusals[refusal.code] += 1
        self.small.count("", origin.source, refusal.code)

    def count_throttled(self, caller: Caller, origin: RequestOrigin, requests: int) -> None:
        """Counts requests that get ThrottlingException without passing the gate. Such calls have no records."""
        self.passed += requests
        self.refusals[_THROTTLED] += requests
        self.small.count(caller.account, origin.source, _THROTTLED, requests)

    async def record(self, event: str, caller: Caller, origin: RequestOrigin) -> None:
        """Records an event, and returns once it is on disk. Raises KMSInternalException if it can't be written."""
        if (delayed := await self.try_record(event, caller, origin)) is not None:
            raise KMSInternalException(f"{delayed}")

    async def try_record(self, event: str, caller: Caller, origin: RequestOrigin) -> RecordNotDurable | None:
        """Records an event. Returns None once it is on disk, or the failure if it is still queued."""
        if event == LOG_IN and not self._room.trouble and self._is_out_of_space(caller):
            self.small.count(caller.account, origin.source, "")  # Operators must still be able to log in.
            return None
        self._trail.note(CallResult(0, event, caller, None, None), caller, origin, "")
        try:
            await self._trail.kept()
        except RecordNotDurable as refusal:
            return refusal.with_traceback(None)
        return None

    def pass_out(
        self, answers: Sequence[CallResult], origin: RequestOrigin, then: Leave, request_ids: Sequence[str] = ()
    ) -> None:
        """Calls `then` once all of `answers` may be sent: immediately, or from the task that synced their records.

        `origin` is where the requests came from. `request_ids` are the ids that the caller will see, if the API has
        any.
        """
        self.passed += len(answers)
        events, waits = [], False
        stores: tuple[str, ...] = ()
        time = self._trail.cluster_time() or 0
        for place, answer in enumerate(answers):
            caller, error = answer.caller, answer.error
            if error is not None:
                self.refusals[error.code] += 1
                if caller is None or self._is_only_counted(answer, caller, error):
                    self.small.count("" if caller is None else caller.account, origin.source, error.code)
                    if caller is None and self._trail.note_denied_token(answer, origin, time):
                        waits = True
                    continue
            if caller is None:
                continue
            stores += answer.stores
            request_id = request_ids[place] if request_ids else answer.logged_as
            event = self._trail.note(answer, caller, origin, request_id, time)
            if event:
                events.append(event)
            waits = waits or not event or not is_journaled(answer)
        if events:
            self._trail.when_kept(partial(self._report, events), lingers=True)
        if waits:
            self._trail.when_kept(partial(self._release, answers, stores, then))
        else:
            self._release(answers, stores, then, "")

    def _is_only_counted(self, answer: CallResult, caller: Caller, error: KmsError) -> bool:
        """Whether a rejected call is only counted, without an audit record of its own.

        True if the call was throttled, or if its account is out of spool space and the call reached no key or role.
        """
        if error.code == _THROTTLED:
            # No caller can cause a store's SlowDown. As a count, it would make later searches of that time incomplete.
            return error.message != UNREADABLE_TEXT
        return self._is_out_of_space(caller) and (answer.details is None or not answer.details.resources)

    def _is_out_of_space(self, caller: Caller) -> bool:
        return self._room.is_tight and bool(self._room.refusal(caller.account))

    def _report(self, events: list[bytes], refusal: str) -> None:
        for event in () if refusal else events:
            self._recorded(event)

    def _release(self, answers: Sequence[CallResult], stores: tuple[str, ...], then: Leave, refusal: str) -> None:
        if refusal:
            then(Released([_held_back(answer, refusal) for answer in answers]))
            return
        for store in dict.fromkeys(stores) if stores else ():
            disconnected = self._store_refusal(store)
            if disconnected is not None:
                answers = [_without(store, answer, disconnected) for answer in answers]
        then(Released([self._unless_disabled(answer) for answer in answers] if stores else answers))

    def _unless_disabled(self, answer: CallResult) -> CallResult:
        """Replaces an HSM's result with an error if its material has since been disabled. Its audit record remains."""
        for material in answer.materials if answer.error is None else ():
            if (refusal := self._material_refusal(material)) is not None:
                return replace(answer, response=None, error=refusal)
        return answer


def is_journaled(answer: CallResult) -> bool:
    """Whether the journal can stand in for the record of a committed call.

    An operator's call may be several commands. A session's origin is only in the session's row, which a revocation may
    delete before the leader records the write.
    """
    is_sessions = answer.caller is not None and answer.caller.access_key_id.startswith(SESSION_KEY_PREFIX)
    return OPERATIONS[answer.operation].plane is Plane.WRITE and not is_sessions


def _without(store: str, answer: CallResult, refusal: KmsError) -> CallResult:
    """Replaces a result from a store that has since been disconnected with an error. Its audit record remains."""
    if store not in answer.stores or answer.error is not None:
        return answer
    return replace(answer, response=None, error=refusal)


def _held_back(answer: CallResult, why: str) -> CallResult:
    if answer.error is not None or answer.operation == STATUS:
        return answer  # An error reveals nothing usable, and its record is written later.
    operation = OPERATIONS.get(answer.operation)
    unavailable = KMSInternalException if operation is None else operation.unavailable
    return replace(answer, response=None, error=unavailable(why))
