"""The type checker can check an operator's handler only if its annotations are those of its operation."""

from typing import get_type_hints

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.serving.framework.operator_context import OperatorCall
from keycluster.node.kms.serving.registry import OPERATOR_HANDLERS, request_type, response_type


def test_each_declares_its_operations_request_and_response():
    for name, handler in OPERATOR_HANDLERS.items():
        _, call, response = get_type_hints(handler).values()
        assert (call, response) == (OperatorCall[request_type(OPERATIONS[name])], response_type(OPERATIONS[name])), name
