"""Handles request servers' RPCs in the member process. `rpc_client.py` is the client side."""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec
import trio

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.processes.messages import (
    Administer,
    Admit,
    Answered,
    Asked,
    Propose,
    Question,
    ReadTrail,
    Settle,
)
from keycluster.node.kms.request_server import MemberServices, RequestServer
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.rates.exchange import CountExchange
from keycluster.node.kms.serving.registry import request_type
from keycluster.node.kms.upkeep.consensus.interface import NoLeader, ServerConsensus


@dataclass(frozen=True, slots=True)
class RpcTargets:
    """The components of the member process that request servers in other processes depend on."""

    consensus: ServerConsensus
    duties: MemberServices
    server: RequestServer
    """The member process's own request server. It aggregates the metrics and audit spool usage of all processes."""
    counts: CountExchange


class MemberRpcServer:
    """Handles one request server's RPCs, each in its own task. The node's quotas on requests in flight bound their
    number."""

    def __init__(
        self, host: RpcTargets, *, server: int, nursery: trio.Nursery, send: Callable[[Answered], None]
    ) -> None:
        self._host = host
        self._server = server
        self._nursery = nursery
        self._send = send
        self._open: dict[int, trio.CancelScope] = {}

    def take(self, asked: Asked) -> None:
        scope = self._open[asked.number] = trio.CancelScope()
        self._nursery.start_soon(self._answer, asked, scope)

    def give_up(self, number: int) -> None:
        scope = self._open.get(number)
        if scope is not None:
            scope.cancel()

    async def _answer(self, asked: Asked, scope: trio.CancelScope) -> None:
        with scope:
            try:
                answer = Answered(asked.number, await self._value(asked.question))
            except Exception as error:  # noqa: BLE001  # Either becomes an error response or stops the node.
                name = asked.question.operation if isinstance(asked.question, Administer) else repr(asked.question)
                refusal = self._host.server.dispatch.refusal(name, error)
                answer = Answered(asked.number, None, refusal.code, refusal.message, isinstance(refusal, NoLeader))
            self._send(answer)
        del self._open[asked.number]

    async def _value(self, question: Question) -> bytes:
        match question:
            case Propose():
                return msgspec.msgpack.encode(await self._host.consensus.propose(question.command))
            case Settle():
                await self._host.consensus.settled(question.index)
                return b""
            case Administer():
                request = msgspec.msgpack.decode(question.request, type=request_type(OPERATIONS[question.operation]))
                call = OperatorCall(
                    request, question.caller, question.request_id, question.params_hash, question.asked, self._server
                )
                response = await self._host.duties.administer(question.operation, call)
                return msgspec.msgpack.encode((response, call.receipts))
            case ReadTrail():
                return await self._host.duties.read_trail(question.question)
            case Admit():
                return await self._host.duties.admit(question.question, source=question.source)
