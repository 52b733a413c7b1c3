"""Rules for imports that the contracts in `.importlinter` can't express."""

import ast
import re
import runpy
from graphlib import TopologicalSorter
from itertools import permutations

import grimp
import pytest

from keycluster.cli.tree import MODULES
from tests.support.paths import TESTS
from tests.support.region.upgrade_region import Release


@pytest.fixture(scope="module")
def graph():
    """Includes lazy imports, and those under `TYPE_CHECKING`."""
    return grimp.build_graph("keycluster", cache_dir=None)


def test_no_import_cycles(graph):
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # Raises CycleError, which lists the modules of a cycle.


@pytest.mark.slow
def test_no_dataclass_triggers_a_lazy_import():
    """A dataclass evaluates its fields' annotations. Import such a type under `TYPE_CHECKING`."""
    found = []
    for root in ("keycluster", "client", "cluster", "node"):
        for path in (TESTS.parent / root).rglob("*.py"):
            body = ast.parse(text).body if "\nlazy " in (text := path.read_text()) else []
            lazy = {name.asname or name.name for one in body if getattr(one, "is_lazy", False) for name in one.names}
            classes = [one for one in body if isinstance(one, ast.ClassDef) and one.decorator_list]
            fields = [field for one in classes for field in one.body if isinstance(field, ast.AnnAssign)]
            names = {node.id for field in fields for node in ast.walk(field.annotation) if isinstance(node, ast.Name)}
            found += [f"{path.name}: {name}" for name in names & lazy]
    assert found == []


def test_no_command_imports_another_command(graph):
    commands = [f"keycluster.cli.{module}" for module in MODULES]
    assert len(commands) > 10
    assert [pair for pair in permutations(commands, 2) if graph.chain_exists(*pair)] == []


@pytest.mark.slow
def test_no_test_is_imported():
    found = []
    for path in TESTS.rglob("*.py"):
        for statement in re.findall(r"(?m)^ *(?:from|import) tests\b(?:[^(\n]*\([^)]*|.*)", path.read_text()):
            if re.search(r"\b(test_|conftest\b)", statement):
                found.append(f"{path.relative_to(TESTS)}: {statement}")
    assert found == []


def test_measurements_can_be_imported():
    """Test runs don't collect them, so nothing else notices if a helper that they use is renamed."""
    paths = sorted((TESTS.parent / "simulations/benchmarks/measurements").glob("*.py"))
    assert paths
    for path in paths:
        runpy.run_path(str(path))


def test_measurements_name_only_releases_that_upgrade_tests_run():
    """Importing a measurement doesn't evaluate the names inside its functions."""
    for path in (TESTS.parent / "simulations/benchmarks/measurements").glob("*.py"):
        text = path.read_text()
        assert set(re.findall(r"\bRelease\.(\w+)", text)) <= set(Release.__members__), path.name
        assert set(re.findall(r'released_python\("(.+?)"', text)) <= set(Release), path.name


def test_installed_package_needs_no_tests():
    package = TESTS.parent / "keycluster"
    paths = [path for entry in package.iterdir() for path in (entry, *entry.rglob("*")) if path.suffix == ".py"]

    def importers(module):
        found = [path for path in paths if re.search(rf"^ *(from|import) {module}\b", path.read_text(), re.M)]
        return {path.name for path in found if path.parent.name != "measurements"}

    assert (importers("tests"), importers("pytest")) == (set(), {"testing.py"})  # The latter is a pytest plugin.
