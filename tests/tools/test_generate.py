"""The output of `make api` matches the checked-in files, and a new operation needs only a row in the catalogue."""

import subprocess
import sys
from types import ModuleType

import msgspec
import pytest

from tools.api import TITLES, api_file, read_api
from tools.generate import ROOT, generate
from tools.wire_types import write_wire_types


@pytest.mark.slow
def test_generated_files_are_up_to_date() -> None:
    """They must match the catalogue, the description and the generator."""
    stale = [path for path, text in generate().items() if (ROOT / path).read_text() != text]
    if stale:
        pytest.fail(f"run `make api`: it would change {', '.join(stale)}", pytrace=False)


@pytest.mark.parametrize("service", TITLES)
def test_every_operation_of_aws_can_be_served(service: str) -> None:
    """Types can be generated for all of them, with the description's fields under AWS's names."""
    api = read_api(api_file(service).read_text())
    module = ModuleType("every_operation")
    exec(write_wire_types(api, api.operations, service), vars(module))
    for name, operation in api.operations.items():
        for kind, members in (("Request", operation.request), ("Response", operation.response)):
            fields = msgspec.structs.fields(vars(module)[f"{name}{kind}"])
            assert [field.encode_name for field in fields] == [member.name for member in members]


@pytest.mark.slow
def test_generating_needs_nothing_generated() -> None:
    """Otherwise a broken generated file would have to be fixed by hand before it could be regenerated."""
    check = "import sys, tools.generate; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", check], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert "keycluster.cluster.wire.admin" in modules.split()
    generated = {path.removesuffix(".py").replace("/", ".") for path in generate() if path.endswith(".py")}
    assert not {f"keycluster.{module}" for module in generated} & set(modules.split())
