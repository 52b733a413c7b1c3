"""botocore's XML parser reads every response and error of IAM and STS."""

import types
import typing
from datetime import UTC, datetime
from typing import Any
from urllib.parse import unquote
from xml.etree import ElementTree

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from keycluster.cluster.schema.operation import Service
from keycluster.cluster.wire.errors import (
    ERRORS,
    AccessDeniedException,
    InvalidSignatureException,
    KmsError,
    SerializationException,
    ThrottlingException,
    UnknownOperationException,
    UnrecognizedClientException,
    ValidationException,
)
from keycluster.cluster.wire.shape import UnixSeconds
from keycluster.node.kms.serving.api.aws_services import NAMESPACES
from keycluster.node.kms.serving.api.query_responses import encode_error, encode_response
from keycluster.node.kms.serving.registry import response_type
from tests.support.node.kms.serving.api.botocore_query import MODELS, OPERATIONS_OF_IDENTITIES, model_of, parsed

TEXT = 'a <b> & "ç" \r\n\t;'
SECONDS = 1_800_000_000.75
REQUEST_ID = "b25f48e8-84fd-11e6-80d9-574e0c4664cb"


def sample(hint: Any) -> Any:
    """Returns a value with all fields set, except maps and blobs: only features that aren't offered have those."""
    if hint is bytes or typing.get_origin(hint) is dict:
        return None
    options = [option for option in typing.get_args(hint) if option is not types.NoneType]
    if typing.get_origin(hint) is tuple:
        return (sample(options[0]), sample(options[0]))
    if options:
        return sample(options[0])
    if issubclass(hint, msgspec.Struct):
        return hint(**{name: sample(member) for name, member in typing.get_type_hints(hint).items()})
    samples: dict[Any, Any] = {str: TEXT, int: 7, bool: True, UnixSeconds: SECONDS}
    return samples[hint]


def as_botocore_has_it(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        fields = [field for field in msgspec.structs.fields(type(value)) if getattr(value, field.name) is not None]
        return {field.encode_name: as_botocore_has_it(getattr(value, field.name)) for field in fields}
    if isinstance(value, tuple):
        return [as_botocore_has_it(member) for member in value]
    return datetime.fromtimestamp(int(value), UTC) if isinstance(value, float) else value


def with_policies(value: Any) -> Any:
    """boto3 clients decode these by themselves."""
    if isinstance(value, list):
        return [with_policies(member) for member in value]
    if not isinstance(value, dict):
        return value
    return {name: unquote(one) if name.endswith("Document") else with_policies(one) for name, one in value.items()}


@pytest.mark.parametrize("name", OPERATIONS_OF_IDENTITIES)
def test_botocore_reads_every_answer(name: str) -> None:
    """Checks fields of every type, and the request id."""
    operation = OPERATIONS_OF_IDENTITIES[name]
    response = sample(response_type(operation))
    namespace = NAMESPACES[operation.service]
    body = encode_response(operation.title, response, namespace=namespace, request_id=REQUEST_ID)
    # botocore tolerates a missing result element, but the SDK for Go doesn't.
    assert (f"<{operation.title}Result>".encode() in body) == (model_of(operation).output_shape is not None)
    found = parsed(operation, 200, body)
    assert found.pop("ResponseMetadata") == {"RequestId": REQUEST_ID, "HTTPStatusCode": 200, "HTTPHeaders": {}}
    assert with_policies(found) == as_botocore_has_it(response)


def refused(name: str, error: KmsError) -> tuple[int, dict[str, Any]]:
    operation = OPERATIONS_OF_IDENTITIES[name]
    service = operation.service
    status, body = encode_error(error, service=service, namespace=NAMESPACES[service], request_id=REQUEST_ID)
    found = parsed(operation, status, body)
    assert found["ResponseMetadata"]["RequestId"] == REQUEST_ID
    return status, found["Error"]


@pytest.mark.parametrize("name", OPERATIONS_OF_IDENTITIES)
def test_botocore_reads_every_refusal(name: str) -> None:
    """Checks every error of a node as the response to every operation."""
    for kind in ERRORS.values():
        status, error = refused(name, kind(TEXT))
        assert error["Message"] == TEXT
        assert error["Type"] == ("Receiver" if status == 500 else "Sender")


@pytest.mark.parametrize("service", MODELS)
def test_errors_are_those_of_awss_model(service: Service) -> None:
    """Codes and statuses match, so that `client.exceptions` finds them."""
    operation = next(name for name, one in OPERATIONS_OF_IDENTITIES.items() if one.service is service)
    compared = set()
    for shape in MODELS[service].error_shapes:
        kind = ERRORS.get(shape.name)
        if kind is not None and shape.name != "ResourceNotFoundException":  # Only Roles Anywhere raises it here.
            status, error = refused(operation, kind(""))
            assert (error["Code"], status) == (shape.error_code, shape.metadata["error"]["httpStatusCode"])
            compared.add(shape.name)
    expected = {
        Service.IAM: {"NoSuchEntityException", "EntityAlreadyExistsException", "DeleteConflictException"},
        Service.STS: {"ExpiredTokenException", "InvalidIdentityTokenException"},
    }
    assert compared >= expected[service] | {"MalformedPolicyDocumentException"}


@pytest.mark.parametrize(
    ("error", "code", "status"),
    [
        (AccessDeniedException, "AccessDenied", 403),
        (InvalidSignatureException, "SignatureDoesNotMatch", 403),
        (UnrecognizedClientException, "InvalidClientTokenId", 403),
        (UnknownOperationException, "InvalidAction", 400),
        (ValidationException, "ValidationError", 400),
        (SerializationException, "MalformedInput", 400),
        (ThrottlingException, "Throttling", 400),
    ],
)
def test_common_errors_have_the_names_of_these_services(error: type[KmsError], code: str, status: int) -> None:
    """The names differ from those of KMS."""
    assert refused("iam:CreateUser", error("why")) == (status, {"Type": "Sender", "Code": code, "Message": "why"})


@given(text=st.text(max_size=50))
def test_any_text_is_xml(text: str) -> None:
    """Characters that XML can't represent are replaced."""
    _, body = encode_error(ValidationException(text), service="iam", namespace="n", request_id=REQUEST_ID)
    message = ElementTree.fromstring(body).findtext("{n}Error/{n}Message")
    allowed = [c if c in "\t\n\r" or (c >= " " and c not in "\ufffe\uffff") else "\ufffd" for c in text]
    assert (message or "") == "".join(allowed)
