"""botocore's own serializer and parser of the query protocol, without a client."""

from typing import Any
from urllib.parse import urlencode

import botocore.session
from botocore.parsers import create_parser
from botocore.serialize import create_serializer

from keycluster.cluster.schema.operation import Operation, Service
from keycluster.cluster.schema.operations import OPERATIONS

OPERATIONS_OF_IDENTITIES = {
    name: operation for name, operation in OPERATIONS.items() if operation.service in (Service.IAM, Service.STS)
}
_SESSION: Any = botocore.session.get_session()
MODELS: dict[str, Any] = {service: _SESSION.get_service_model(service) for service in (Service.IAM, Service.STS)}


def model_of(operation: Operation) -> Any:
    return MODELS[operation.service].operation_model(operation.title)


def form_of(operation: Operation, members: dict[str, Any]) -> bytes:
    """Returns the body that botocore would send, skipping its parameter validation."""
    serializer = create_serializer("query", include_validation=False)
    return urlencode(serializer.serialize_to_request(members, model_of(operation))["body"]).encode()


def parsed(operation: Operation, status: int, body: bytes) -> dict[str, Any]:
    """Parses a response with botocore."""
    answer = {"status_code": status, "headers": {}, "body": body}
    found: dict[str, Any] = create_parser("query").parse(answer, model_of(operation).output_shape)
    return found
