"""Compares the API description with the installed botocore's model."""

from collections.abc import Iterator

import pytest
from botocore.loaders import Loader

from tools.api import TITLES, Api, Member, api_file, read_api
from tools.describe_api import installed_api, unserved_protocols


def facts(api: Api) -> Iterator[str]:
    """Yields each property of an API as a separate, named string."""
    for name, type_ in api.types.items():
        yield f"type {name}: {type_.kind}, bounds {type_.bounds}, pattern {type_.pattern}"
        yield from (f"type {name}: value {value}" for value in type_.values)
    for name, members in api.structures.items():
        yield from member_facts(f"structure {name}", members)
    for name, operation in api.operations.items():
        yield f"operation {name}"
        yield from member_facts(f"request of {name}", operation.request)
        yield from member_facts(f"response of {name}", operation.response)
        yield from (f"operation {name}: error {error}" for error in operation.errors)


def member_facts(owner: str, members: tuple[Member, ...]) -> Iterator[str]:
    for member in members:
        yield f"{owner}: {'required' if member.required else 'optional'} member {member.name}, {member.type}"


@pytest.mark.parametrize("service", TITLES)
def test_description_has_all_that_botocore_knows(service: str) -> None:
    """A newer botocore brings new operations, fields and constraints."""
    described = set(facts(read_api(api_file(service).read_text())))
    missing = [fact for fact in facts(installed_api(service)) if fact not in described]
    if missing:
        pytest.fail(f"tools/{service}_api.txt lacks, so run `make api`:\n  " + "\n  ".join(missing), pytrace=False)


def test_each_models_first_protocol_is_served():
    loader = Loader()
    assert unserved_protocols(loader) == []
    loader.load_service_model("sts", "service-2")["metadata"]["protocols"] = ["smithy-rpc-v2-cbor", "query"]
    assert unserved_protocols(loader) == ["sts now prefers smithy-rpc-v2-cbor, which isn't served"]
