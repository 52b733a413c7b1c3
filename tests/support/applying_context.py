"""A node context that applies real commands, for testing control-plane handlers from request to response.

region = ApplyingContext()
created = region.write("CreateKey", CreateKeyRequest())
region.read("DescribeKey", DescribeKeyRequest(key_id=created.key_metadata.key_id))
"""

from collections.abc import Callable
from typing import Any

import msgspec
import trio
import trio.testing

from keycluster.cluster.authorisation.stored_policies import NotCompiledYet
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.schema.commands import Caller, CommandBody, Outcome, decode_command, stamp
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import ClusterTime, NodeId, RunningTime
from keycluster.cluster.versions import OLDEST_SERVED
from keycluster.cluster.wire import operations as wire
from keycluster.node.kms.serving.framework.invocation import Invocation, carry_out
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.slow import NotComputedYet, SliceDone
from keycluster.node.kms.serving.registry import HANDLERS, request_type, response_type
from keycluster.node.kms.upkeep.consensus.interface import MemberStatus
from keycluster.simulations.region.environment.helpers import SimHelpers
from tests.support.context_on_memory import REGION, SeededEntropy, StillConsensus
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import KeyMachine

NODE = NodeId("node-a")


class ApplyingConsensus(StillConsensus):
    """Applies each proposal immediately. `proposed` lists the command bodies."""

    def __init__(self, machine: KeyMachine) -> None:
        super().__init__(machine.state)
        self.machine = machine
        self.leader = NODE
        self.proposed: list[CommandBody] = []
        self.context: NodeContext | None = None

    def cluster_time(self) -> ClusterTime | None:
        return self.machine.time

    def status(self) -> MemberStatus:
        time = self.machine.time
        return MemberStatus(self.leader, 1, 0, True, time, (), (), {}, median_clock=time, majority_bound=time)

    @property
    def running_time(self) -> RunningTime:
        return self.machine.running_time

    async def propose(self, command: bytes) -> Outcome:
        self.proposed.append(decode_command(command).body)
        outcome = self.machine.apply_payload(stamp(command, self.machine.time, self.machine.running_ns))
        assert self.context is not None
        self.context.clear()
        return outcome


def with_slow_work(handler: Callable[[dict], Any]) -> Any:
    """Runs a handler as dispatch does: each time it needs slow work, computes the result and runs it again."""
    computed: dict = {}
    while True:
        try:
            return handler(computed)
        except SliceDone:
            continue
        except NotCompiledYet as needed:
            computed[needed.work] = needed.work()
        except NotComputedYet as needed:
            computed[needed.name] = trio.run(
                needed.work, SimHelpers(), clock=trio.testing.MockClock(autojump_threshold=0)
            )


class ApplyingContext:
    def __init__(self, machine: KeyMachine | None = None) -> None:
        self.machine = machine or IdentityMachine(version=OLDEST_SERVED)
        self.keyring = Keyring(REGION, {1: bytes(range(32))}, 1)
        self.consensus = ApplyingConsensus(self.machine)
        self.context = NodeContext(
            region=REGION,
            node=NODE,
            keyring=self.keyring,
            entropy=SeededEntropy(7),
            consensus=self.consensus,
        )
        self.consensus.context = self.context

    def call(self, operation: str, caller: Caller | None, computed: dict | None = None) -> Invocation:
        return Invocation(OPERATIONS[operation], caller or self.machine.caller, self.context, computed=computed)

    def body(self, operation: str, request: wire.Shape, *, caller: Caller | None = None) -> Any:
        """Returns the command that a write would propose. Raises the handler's own errors."""
        return with_slow_work(lambda computed: HANDLERS[operation](self.call(operation, caller, computed), request))

    def write(self, operation: str, request: wire.Shape, *, caller: Caller | None = None) -> Any:
        """Applies the write and returns its response. Raises its error if it is rejected."""
        outcome = self.machine.apply(self.body(operation, request, caller=caller), caller=caller)
        self.context.clear()
        refusal = outcome.error()
        if refusal is not None:
            raise refusal
        return msgspec.msgpack.decode(outcome.ok or b"", type=response_type(OPERATIONS[operation]))

    def read(self, operation: str, request: wire.Shape, *, caller: Caller | None = None) -> Any:
        caller = caller or self.machine.caller
        asked = OPERATIONS[operation], HANDLERS[operation], caller, self.context, request
        return with_slow_work(lambda computed: carry_out(*asked, computed=computed))

    def ask(self, operation: str, *, caller: Caller | None = None, **members: Any) -> Any:
        """Calls any KMS operation, with the request's fields as keyword arguments."""
        carry = self.write if OPERATIONS[operation].plane is Plane.WRITE else self.read
        return carry(operation, request_type(OPERATIONS[operation])(**members), caller=caller)

    def create_key(self, *, caller: Caller | None = None, **members: Any) -> str:
        """Creates a key and returns its id."""
        created: wire.CreateKeyResponse = self.write("CreateKey", wire.CreateKeyRequest(**members), caller=caller)
        return created.key_metadata.key_id
