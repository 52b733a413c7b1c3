"""The compiled modules avoid constructs that mypyc is known to miscompile silently."""

import ast
from importlib import import_module

import msgspec
import pytest

from tests.compiled.run import ROOT
from tests.support.compiled.modules import MODULES, REQUEST_PATH


@pytest.mark.parametrize("name", MODULES)
def test_no_structure_is_defined(name: str) -> None:
    """It would lose its options, such as `frozen`, and the types of its fields."""
    classes = [found for found in vars(import_module(name)).values() if isinstance(found, type)]
    assert [found for found in classes if issubclass(found, msgspec.Struct) and found.__module__ == name] == []


def lines_with(path: str, is_wrong) -> list[int]:
    return [part.lineno for part in ast.walk(ast.parse((ROOT / path).read_text())) if is_wrong(part)]


@pytest.mark.parametrize("path", REQUEST_PATH)
def test_nothing_is_done_in_the_bounds_of_a_slice(path: str) -> None:
    """It would be evaluated twice: `left[send(left):]` sends everything two times."""

    def does_something(part: ast.AST) -> bool:
        if isinstance(part, ast.Call):
            return ast.unparse(part.func) != "len"
        return isinstance(part, ast.Await | ast.NamedExpr)

    assert lines_with(path, lambda part: isinstance(part, ast.Slice) and any(map(does_something, ast.walk(part)))) == []


@pytest.mark.parametrize("path", REQUEST_PATH)
def test_no_arguments_are_passed_by_two_stars(path: str) -> None:
    """A compiled class's constructor would receive them incorrectly."""
    assert lines_with(path, lambda part: isinstance(part, ast.keyword) and part.arg is None) == []


@pytest.mark.parametrize("path", REQUEST_PATH)
def test_nothing_that_decides_or_records_is_compiled(path: str) -> None:
    """All nodes of a region must apply the log identically, whichever wheel each has."""
    assert path.startswith(("node/api/", "node/operations/", "node/system/")) or path == "cluster/wire/strict.py"
