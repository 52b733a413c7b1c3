"""Sends RPCs from a request server process to the member process. `rpc_server.py` is the server side."""

from itertools import count
from typing import Any, Final

import msgspec

from keycluster.cluster.schema.commands import Receipt
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import ThrottlingException, error_of
from keycluster.node.common.concurrency.actors import PendingReply
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT
from keycluster.node.kms.processes.link import Link
from keycluster.node.kms.processes.messages import (
    Administer,
    Admit,
    Answered,
    Asked,
    GivenUp,
    Question,
    ReadTrail,
    ToMember,
    ToServer,
)
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.registry import response_type
from keycluster.node.kms.upkeep.consensus.interface import NoLeader

BACKLOG_BYTES_MAX: Final = 64 << 20
"""Callers are throttled while more than this is queued for the member process, which accepts no more than this in
flight anyway."""


class MemberRpcClient:
    """Implements `MemberServices` by RPC to the member process. The RPCs have no timeout: callers set the deadline."""

    def __init__(self, link: Link[ToServer, ToMember]) -> None:
        self._link = link
        self._numbers = count(1)
        self._open: dict[int, PendingReply[Answered]] = {}
        self._recorded: list[bytes] = []

    async def ask(self, question: Question) -> bytes:
        """Sends an RPC and returns its result. Raises KmsError."""
        if self._link.backlog > BACKLOG_BYTES_MAX:
            raise ThrottlingException(THROTTLED_TEXT)
        number = next(self._numbers)
        waiting = self._open[number] = PendingReply[Answered]()
        self._link.send(Asked(number, question))
        try:
            answer = await waiting.wait()
        finally:
            if self._open.pop(number, None) is not None:
                self._link.send(GivenUp(number))
        if answer.value is None:
            raise NoLeader if answer.nobody_leads else error_of(answer.code, answer.message)
        return answer.value

    def take(self, answer: Answered) -> None:
        waiting = self._open.pop(answer.number, None)
        if waiting is not None:
            waiting.answer(answer)

    async def administer(self, operation: str, call: OperatorCall[Any]) -> msgspec.Struct:
        request = msgspec.msgpack.encode(call.request)
        question = Administer(operation, request, call.caller, call.request_id, call.params_hash, call.asked)
        response, receipts = msgspec.msgpack.decode(await self.ask(question), type=tuple[msgspec.Raw, list[Receipt]])
        call.receipts.extend(receipts)
        return msgspec.msgpack.decode(response, type=response_type(OPERATIONS[operation]))

    async def admit(self, question: bytes, *, source: str) -> bytes:
        return await self.ask(Admit(question, source))

    async def read_trail(self, question: bytes) -> bytes:
        return await self.ask(ReadTrail(question))

    def recorded(self, event: bytes) -> None:
        self._recorded.append(event)

    def hand_over_recorded(self) -> list[bytes]:
        """Returns and clears the events passed to `recorded`, for the next report to the member."""
        recorded, self._recorded = self._recorded, []
        return recorded
