"""The methods of `KeyClient.iam` and `KeyClient.sts` match the wire's types, without the unsupported fields."""

import inspect
from collections.abc import Awaitable

import msgspec
import pytest

from keycluster.client.calls import Calls, Operation
from keycluster.client.iam import IamOperations
from keycluster.client.sts import StsOperations
from keycluster.cluster.schema.operation import Plane, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire import iam, sts
from keycluster.cluster.wire.operations import Shape

SERVICES = {Service.IAM: (IamOperations, iam), Service.STS: (StsOperations, sts)}
LISTS = {"client_id_list", "thumbprint_list", "policy_arns", "transitive_tag_keys", "tags", "tag_keys"}
OFFERED = [name for name, operation in OPERATIONS.items() if operation.service in SERVICES]


class Recorded(Exception):
    """Raised to end a call once it has been recorded."""


class Recorder(Calls):
    def __init__(self) -> None:
        self.seen: list[tuple[str, object, bool, Shape, float | None]] = []

    def _call[R](self, operation: Operation[R], request: Shape, timeout: float | None) -> Awaitable[R]:
        self.seen.append((operation.name, operation.decoder.type, operation.is_change, request, timeout))
        raise Recorded


@pytest.mark.parametrize("name", OFFERED)
async def test_method_sends_its_arguments(name: str) -> None:
    """Each argument is sent as the field of its name, through the parent client."""
    operation = OPERATIONS[name]
    methods, wire = SERVICES[operation.service]
    request_kind = getattr(wire, f"{operation.title}Request")
    recorder = Recorder()
    method = getattr(methods(recorder), operation.function)
    members = [member.name for member in msgspec.structs.fields(request_kind) if member.name not in operation.refused]
    assert inspect.signature(method).parameters.keys() == {*members, "timeout"}
    arguments = {member: ("any",) if member in LISTS else f"any {member}" for member in members}
    with pytest.raises(Recorded):
        await method(**arguments, timeout=1.5)
    answer, is_change = getattr(wire, f"{operation.title}Response"), operation.plane is Plane.WRITE
    assert recorder.seen == [(name, answer, is_change, request_kind(**arguments), 1.5)]
