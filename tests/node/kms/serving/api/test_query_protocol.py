"""The query protocol: botocore's forms are decoded, each field's constraints hold, and other input is rejected."""

from contextlib import suppress
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.operation import Operation
from keycluster.cluster.wire.errors import (
    KmsError,
    SerializationException,
    UnknownOperationException,
    ValidationException,
)
from keycluster.cluster.wire.iam import CreateRoleRequest, CreateUserRequest, ListPoliciesRequest, ListUsersRequest
from keycluster.cluster.wire.shape import Shape
from keycluster.cluster.wire.strict import DUPLICATE_TEXT, StrictDecoder
from keycluster.cluster.wire.sts import AssumeRoleRequest
from keycluster.node.kms.serving.api.query_protocol import DEPTH_MAX, FIELDS_MAX, NUMBERING_TEXT, FormDecoder, read_form
from keycluster.node.kms.serving.api.route import Route
from keycluster.node.kms.serving.registry import request_type
from tests.support.node.kms.serving.api.botocore_query import OPERATIONS_OF_IDENTITIES, form_of, model_of
from tests.support.node.kms.serving.api.query_values import VALUES

VERSIONS = {"sts": "2011-06-15", "iam": "2010-05-08"}


def decode(operation: Operation, members: dict[str, Any]) -> Any:
    """Encodes a form with botocore and returns the request that a handler would get."""
    decoder: FormDecoder[Any] = FormDecoder(request_type(operation))
    route = Route(operation, lambda: None, decoder.decode)
    action, fields = read_form(form_of(operation, members), version=VERSIONS[operation.service])
    assert action == operation.title
    return route.decode(fields)


def plain(value: Any) -> Any:
    return msgspec.json.decode(msgspec.json.encode(value))


def members_of(operation: Operation) -> dict[str, Any]:
    return dict(model_of(operation).input_shape.members)


@pytest.mark.parametrize("name", OPERATIONS_OF_IDENTITIES)
def test_each_member_is_checked(name: str) -> None:
    """A valid value reaches the handler, or is rejected by name if the feature isn't offered. An invalid value is
    rejected with the message of AWS's constraint."""
    operation = OPERATIONS_OF_IDENTITIES[name]
    shapes = members_of(operation)
    needed = {member: VALUES[shapes[member].name][0] for member in model_of(operation).input_shape.required_members}
    for attribute, member in zip(request_type(operation).__struct_fields__, shapes, strict=True):
        legal, illegal = VALUES[shapes[member].name]
        if illegal is not None:
            with pytest.raises(ValidationException, match="failed to satisfy constraint"):
                decode(operation, {**needed, member: illegal})
        if attribute in operation.refused:
            with pytest.raises(ValidationException, match=f"^The {member} parameter is not supported.$"):
                decode(operation, {**needed, member: legal})
        else:
            assert plain(getattr(decode(operation, {**needed, member: legal}), attribute)) == legal
        if member in needed:
            rest = {name: value for name, value in needed.items() if name != member}
            with pytest.raises(ValidationException, match="Member must not be null"):
                decode(operation, rest)


def test_every_member_has_its_two_values() -> None:
    """This ensures that the test above tries a valid and an invalid value for every field of every input."""
    inputs = map(members_of, OPERATIONS_OF_IDENTITIES.values())
    members = [shape.name for shapes in inputs for shape in shapes.values()]
    assert set(members) == set(VALUES)


def test_refused_member_that_asks_for_nothing_is_no_matter() -> None:
    """An empty list of tags, as tools send it."""
    request = decode(OPERATIONS_OF_IDENTITIES["iam:CreateUser"], {"UserName": "ann", "Tags": []})
    assert request == CreateUserRequest(user_name="ann", tags=())


def test_a_boolean_is_true_or_false() -> None:
    decoder = FormDecoder(ListPoliciesRequest)
    assert [decoder.decode({"OnlyAttached": text}).only_attached for text in ("true", "false")] == [True, False]
    with pytest.raises(SerializationException):
        decoder.decode({"OnlyAttached": "perhaps"})


# Against the native API.

texts = st.text(max_size=30)
tags = st.lists(st.fixed_dictionaries({"Key": texts, "Value": texts}), max_size=12)
roles = st.fixed_dictionaries(
    {},
    optional={
        "RoleName": st.one_of(st.just("backup"), texts),
        "AssumeRolePolicyDocument": st.one_of(st.just("{}"), texts),
        "Description": texts,
        "MaxSessionDuration": st.one_of(st.just(3_600), st.integers(-(2**40), 2**40)),
        "Tags": tags,
    },
)


@pytest.mark.slow
@given(members=roles)
@settings(max_examples=100)
def test_form_means_what_the_native_api_would_read(members: dict[str, Any]) -> None:
    """The same request, or the same refusal."""

    def outcome(decode_: Any, content: Any) -> Any:
        try:
            return decode_(content)
        except KmsError as error:
            return error.code, error.message

    body = form_of(OPERATIONS_OF_IDENTITIES["iam:CreateRole"], members)
    _, fields = read_form(body, version=VERSIONS["iam"])
    native = StrictDecoder(CreateRoleRequest).from_msgpack
    assert outcome(FormDecoder(CreateRoleRequest).decode, fields) == outcome(native, msgspec.msgpack.encode(members))


# Hostile forms.


def read[T: Shape](kind: type[T], body: bytes) -> T:
    _, fields = read_form(body, version="1")
    return FormDecoder(kind).decode(fields)


names = st.sampled_from(["Action", "Version", "RoleArn", "Tags", "member", "1", "2", "01", "Key", "Value", "arn", ""])
fields_of_names = st.lists(st.tuples(st.lists(names, max_size=5).map(".".join), st.text(max_size=4)), max_size=8)


@given(body=st.one_of(st.binary(max_size=60), fields_of_names.map(lambda pairs: urlencode(pairs).encode())))
@settings(max_examples=200)
def test_any_bytes_are_a_request_or_a_refusal(body: bytes) -> None:
    """No other exception is raised."""
    with suppress(SerializationException, ValidationException):
        read(AssumeRoleRequest, b"Action=AssumeRole&Version=1&" + body)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"UserName=a&UserName=a", DUPLICATE_TEXT),
        (b"UserName=a&%55serName=a", DUPLICATE_TEXT),
        (b"Tags=&Tags.member.1.Key=a", DUPLICATE_TEXT),
        (b"Tags.member.1.Key=a&Tags.member.1=", DUPLICATE_TEXT),
        (b"Action=DeleteUser", DUPLICATE_TEXT),
        (b"UserName", "The form can't be read"),
        (b"UserName=a&", "The form can't be read"),
        (b"UserName=%", "The form can't be read"),
        (b"UserName=%4", "The form can't be read"),
        (b"UserName=%ff", "The form can't be read"),
        (b"UserName=%ed%a0%80", "The form can't be read"),
        (b"a" + b".b" * DEPTH_MAX + b"=c", "The form can't be read"),
        (b"&".join(b"f%d=" % number for number in range(FIELDS_MAX)), f"A form may have at most {FIELDS_MAX} fields"),
        (b"UserName.x=a", "Expected `str`, got `object` - at `$.UserName`"),
        (b"UserName=a&Tags=a", "Expected `array`, got `str` - at `$.Tags`"),
        (b"UserName=a&Tags.1.Key=a", "Expected `array`, got `object` - at `$.Tags`"),
        (b"UserName=a&Tags.member.1=a", "Expected `object`, got `str` - at `$.Tags[0]`"),
        (b"UserName=a&Tags.member.0.Key=a", NUMBERING_TEXT),
        (b"UserName=a&Tags.member.2.Key=a", NUMBERING_TEXT),
        (b"UserName=a&Tags.member.01.Key=a", NUMBERING_TEXT),
        (b"UserName=a&Tags.member.999999999.Key=a", NUMBERING_TEXT),
    ],
)
def test_malformed_form_is_refused(body: bytes, text: str) -> None:
    """A form has one meaning or none."""
    with pytest.raises(SerializationException) as refused:
        read(CreateUserRequest, b"Action=CreateUser&Version=1&" + body)
    assert refused.value.message == text


@pytest.mark.parametrize("number", ["", "ten", "1.0", "1e3", " 1", "+1", "\N{ARABIC-INDIC DIGIT ONE}", "9" * 5_000])
def test_number_is_written_in_digits(number: str) -> None:
    """The number of digits is limited too."""
    body = f"Action=ListUsers&Version=1&{urlencode({'MaxItems': number})}".encode()
    with pytest.raises(SerializationException, match=r"Expected `int`, got `str` - at `\$.MaxItems`"):
        read(ListUsersRequest, body)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "The form has no Action"),
        (b"Version=1", "The form has no Action"),
        (b"Action=ListUsers", "Could not find operation ListUsers for version NO_VERSION_SPECIFIED"),
        (b"Action=ListUsers&Version=2", "Could not find operation ListUsers for version 2"),
        (b"Action=" + b"a" * 9_999 + b"&Version=2", f"Could not find operation {'a' * 64} for version 2"),
    ],
)
def test_form_names_its_operation_and_the_version(body: bytes, text: str) -> None:
    """All AWS SDKs send both."""
    with pytest.raises(UnknownOperationException) as refused:
        read_form(body, version="1")
    assert refused.value.message == text


def test_unknown_fields_are_ignored() -> None:
    """AWS ignores them too, as does the JSON protocol."""
    _, fields = read_form(b"Action=CreateUser&Version=1&UserName=a+b%2B&New.member.7=x", version="1")
    assert fields["UserName"] == "a b+"
    request = read(CreateUserRequest, b"Action=CreateUser&Version=1&UserName=ann&New.member.7=x")
    assert request == CreateUserRequest(user_name="ann")
