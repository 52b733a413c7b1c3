"""The parser of kms_api.txt reads valid statements and rejects malformed ones."""

import pytest

from tools.api import TITLES, Api, Malformed, Member, Operation, Type, api_file, read_api, write_api

API = Api(
    types={
        "GrantTokenList": Type("[GrantTokenType]", (0, 10)),
        "GrantTokenType": Type("string", (1, 8192), r"^[\w]+$"),
        "KeySpec": Type("string", values=("AES_256", "SM2")),
        "SizeType": Type("integer", (0, None)),
    },
    structures={"Tag": (Member("TagKey", "string", required=True), Member("TagValue", "string", required=False))},
    operations={
        "TagResource": Operation((Member("Tags", "[Tag]", required=True),), (), ("NotFound",)),
        "ListKeys": Operation((), (Member("GrantToken", "GrantTokenType", required=False),), ("NotFound", "Tag")),
        "GetCallerIdentity": Operation((), (Member("Size", "SizeType", required=False),), ()),
    },
)


def test_api_is_read_as_it_was_written() -> None:
    """Covers each kind of statement, and long ones that span several lines."""
    many = tuple(Member(f"Member{letter}", "timestamp", required=False) for letter in "ABCDEFGHIJKLMNOPQRSTUVWXYZ")
    api = Api(API.types, {**API.structures, "Long": many}, API.operations)
    assert read_api(write_api(api)) == api


@pytest.mark.parametrize("service", TITLES)
def test_description_is_as_make_api_writes_it(service: str) -> None:
    """The file hasn't been edited by hand."""
    text = api_file(service).read_text()
    assert write_api(read_api(text), TITLES[service]) == text
    assert max(map(len, text.splitlines())) <= 120


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("type Limit", "no statement: type Limit"),
        ("type Limit = integer 1..", "no statement"),
        ("type Limit = integer 1-1000", "no statement"),
        ("type Limit = number 1..1000", "no such type: number"),
        ("type Limit = one of A,B", "'A,B'"),
        ("type Limit = one of A, ", "''"),
        ("type KeySpec = one of A", "KeySpec is there twice"),
        ("structure Tags(Tag", "no statement"),
        ("structure Tags(TagKey, TagKey: string)", "TagKey is there twice"),
        ("structure Tags(Tag?: [[Tag]])", "no member"),
        ("structure Tags(Tag : Tag)", "no member"),
        ("structure Tags(Tag)", "no such type: TagType"),
        ("operation ListKeys() raises NotFound", "ListKeys is there twice"),
        ("operation ListTags()", "no statement"),
        ("operation ListTags() raises", "no statement"),
        ("operation ListTags() raises NotFound returns Tags: [Tag]", "NotFound returns Tags"),
        ("Operation ListTags() raises NotFound", "no statement"),
    ],
)
def test_malformed_line_is_refused(line: str, complaint: str) -> None:
    """The message names the problem."""
    with pytest.raises(Malformed) as refused:
        read_api(write_api(API) + line + "\n")
    assert complaint in str(refused.value)
