"""The gate: both APIs pass their answers through it before they send them (design.md, contract 6).

This is the place where answers wait until their audit records are on the disk. Answers that are ready together pass
together: one sync serves them all. If the records can't be kept, the answers are replaced by refusals, which say that
another node should be asked.

The servers encode only answers of the type `Released`, which only the gate makes, so mypy finds a way around it.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NewType

from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import (
    KmsError,
    KMSInternalException,
    KMSInvalidStateException,
    ThrottlingException,
)
from keycluster.node.audit.call_result import CallResult
from keycluster.node.audit.record import LOG_IN, RequestOrigin
from keycluster.node.audit.recorder import AuditRecorder
from keycluster.node.audit.refusals import RefusalCounter
from keycluster.node.audit.spool import RecordNotDurable
from keycluster.node.audit.spool_capacity import SpoolCapacity

Released = NewType("Released", Sequence[CallResult])
"""Answers that may leave the node now. Only `Gate.pass_out` makes them."""
Leave = Callable[[Released], None]
"""Sends answers. It neither waits nor raises."""

STATUS: Final = "NodeStatus"
"""Operators must be able to ask a node what is wrong with it."""
_THROTTLED: Final = ThrottlingException.code


def _forget(_event: bytes) -> None:
    return


def _no_store(store: str) -> KmsError:
    return KMSInvalidStateException(f"There is no custom key store {store}.")


class Gate:
    """One for each node, shared by its servers."""

    def __init__(
        self,
        trail: AuditRecorder,
        *,
        recorded: Callable[[bytes], None] = _forget,
        store_refusal: Callable[[str], KmsError | None] = _no_store,
        room: SpoolCapacity | None = None,
    ) -> None:
        """`recorded` is called with the event id of each change whose record is on the disk.

        `store_refusal`: why nothing may leave that a custom key store's HSMs have done. None if it may.
        `room`: the spool's. Refusals of an account that has no free space there are only counted.
        """
        self._room = room or SpoolCapacity()
        self._store_refusal = store_refusal
        self._trail = trail
        self._recorded = recorded
        self.small = RefusalCounter(trail)
        self.passed = 0
        self.refusals: Counter[str] = Counter()
        """By error code. No client can add codes, so there are few."""

    def count_refusal(self, origin: RequestOrigin, refusal: KmsError) -> None:
        """A caller was refused before anybody knew who it was."""
        self.refusals[refusal.code] += 1
        self.small.count("", origin.source, refusal.code)

    async def record(self, event: str, caller: Caller, origin: RequestOrigin) -> None:
        """Returns once the event is on record. Raises KMSInternalException if it can't be."""
        if event == LOG_IN and not self._room.trouble and self._is_out_of_space(caller):
            self.small.count(caller.account, origin.source, "")  # Operators must still get in.
            return
        self._trail.note(CallResult(0, event, caller, None, None), caller, origin, "")
        try:
            await self._trail.kept()
        except RecordNotDurable as refusal:
            raise KMSInternalException(f"{refusal}") from None

    def pass_out(
        self, answers: Sequence[CallResult], origin: RequestOrigin, then: Leave, request_ids: Sequence[str] = ()
    ) -> None:
        """Calls `then` once all of `answers` may leave: at once, or in the task that has synced their records.

        `origin`: where their requests came from. `request_ids`: by which the caller will know them, if the API has any.
        """
        self.passed += len(answers)
        events, waits = [], False
        stores: tuple[str, ...] = ()
        for place, answer in enumerate(answers):
            caller, error = answer.caller, answer.error
            if error is not None:
                self.refusals[error.code] += 1
                if caller is None or self._is_only_counted(answer, caller, error):
                    self.small.count("" if caller is None else caller.account, origin.source, error.code)
                    if caller is None and self._trail.note_denied_token(answer, origin):
                        waits = True
                    continue
            if caller is None:
                continue
            waits = True
            stores += answer.stores
            event = self._trail.note(answer, caller, origin, request_ids[place] if request_ids else answer.logged_as)
            if event:
                events.append(event)
        if waits:
            self._trail.when_kept(partial(self._release, answers, events, stores, then))
        else:
            then(Released(answers))

    def _is_only_counted(self, answer: CallResult, caller: Caller, error: KmsError) -> bool:
        """Whether a refusal gets no record of its own. A call that was admitted and reached a key always does."""
        if error.code == _THROTTLED:
            return True
        return self._is_out_of_space(caller) and (answer.details is None or not answer.details.resources)

    def _is_out_of_space(self, caller: Caller) -> bool:
        return self._room.is_tight and bool(self._room.refusal(caller.account, is_change=False))

    def _release(
        self, answers: Sequence[CallResult], events: list[bytes], stores: tuple[str, ...], then: Leave, refusal: str
    ) -> None:
        if refusal:
            then(Released([_held_back(answer, refusal) for answer in answers]))
            return
        for event in events:
            self._recorded(event)
        for store in dict.fromkeys(stores) if stores else ():
            disconnected = self._store_refusal(store)
            if disconnected is not None:
                answers = [_without(store, answer, disconnected) for answer in answers]
        then(Released(answers))


def _without(store: str, answer: CallResult, refusal: KmsError) -> CallResult:
    """Once a store was disconnected, nothing that its keys gave leaves the node. The record of the use stays."""
    if store not in answer.stores or answer.error is not None:
        return answer
    return replace(answer, response=None, error=refusal)


def _held_back(answer: CallResult, why: str) -> CallResult:
    if answer.error is not None or answer.operation == STATUS:
        return answer  # A refusal says nothing that could be used, and is on record later.
    operation = OPERATIONS.get(answer.operation)
    unavailable = KMSInternalException if operation is None else operation.unavailable
    return replace(answer, response=None, error=unavailable(why))
