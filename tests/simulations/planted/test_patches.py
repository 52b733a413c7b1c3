"""Each planted patch fits the current code, and changes exactly the definitions that its header lists."""

import ast
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from keycluster.simulations.planted.bugs import FOLDER, PatchMalformed, PlantedBug, all_bugs, read_bug
from keycluster.simulations.planted.copies import PACKAGE, PatchFails, apply_patch, package_copy
from tests.support.git import needs_git

BUGS = all_bugs()


def definitions(text: str) -> dict[str, str]:
    """Returns the source of each function by qualified name, and the remaining source of each class and the module."""
    found: dict[str, str] = {}

    def visit(node: ast.AST, prefix: tuple[str, ...]) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
                found[".".join((*prefix, child.name))] = ast.dump(child)
            elif isinstance(child, ast.ClassDef):
                visit(child, (*prefix, child.name))
            else:
                name = ".".join((*prefix, "<body>"))
                found[name] = found.get(name, "") + ast.dump(child)

    visit(ast.parse(text), ())
    return found


def changes(before: Path, after: Path, path: str) -> set[str]:
    """Returns `path definition` for each definition that differs."""
    old, new = definitions((before / path).read_text()), definitions((after / path).read_text())
    return {f"{path} {name}" for name in old.keys() | new.keys() if old.get(name) != new.get(name)}


def applies(patch: Path, folder: Path) -> bool:
    try:
        apply_patch(patch.stem, patch.read_text(), folder)
    except PatchFails:
        return False
    return True


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    with package_copy() as folder:
        kept = tmp_path_factory.mktemp("planted") / "original"
        folder.rename(kept)
        folder.mkdir()  # The cleanup expects the directory to exist.
    return kept


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
@pytest.mark.slow
@needs_git
def test_patch_changes_what_its_head_says(bug: PlantedBug, original: Path, tmp_path: Path) -> None:
    """It applies to the current code, and changes only the definitions that its header lists."""
    paths = sorted({place.path for place in bug.places})
    for path in paths:  # Only the listed files are copied, so a patch that touches another would fail.
        (tmp_path / PACKAGE / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(original / PACKAGE / path, tmp_path / PACKAGE / path)
    apply_patch(bug.name, bug.patch, tmp_path)
    changed = [changes(original / PACKAGE, tmp_path / PACKAGE, path) for path in paths]
    assert set().union(*changed) == {f"{place.path} {place.definition}" for place in bug.places}


@pytest.mark.nightly
@pytest.mark.timeout(1_200)
@needs_git
def test_patches_add_only_names_that_exist(original: Path, tmp_path: Path) -> None:
    """A patch still applies after a name in its added lines has changed. It then plants a crash instead of its bug.

    One run of mypy checks as many patches as fit together.
    """
    waiting = sorted(FOLDER.rglob("*.patch"))
    command = [sys.executable, "-m", "mypy", "--config-file=", "--cache-dir", tmp_path / "cache", "--package", PACKAGE]
    command += ["--ignore-missing-imports", "--exclude", "/measurements/"]
    errors = []
    while waiting:
        folder = shutil.copytree(original, tmp_path / "patched", dirs_exist_ok=True)
        applied = [path for path in waiting if applies(path, folder)]
        assert applied, f"these don't apply: {[path.name for path in waiting]}"
        waiting = [path for path in waiting if path not in applied]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        assert done.returncode in (0, 1), done.stdout + done.stderr
        errors += re.findall(r"(?m)^.* \[(?:attr-defined|name-defined|call-arg)\]$", done.stdout)
    assert not errors, "\n".join(errors)


def test_there_are_enough_for_all_simulators() -> None:
    """There are at least 30. Their names are unique because they are file names."""
    assert len(BUGS) >= 45
    assert {bug.simulator.value for bug in BUGS} == {"core", "region", "linked"}


def test_every_lease_rule_is_left_out_somewhere() -> None:
    """Covers rules L1 to L10."""
    rules = {bug.name.partition("-")[0] for bug in BUGS}
    assert {f"l{number}" for number in range(1, 11)} <= rules


@pytest.mark.slow
def test_copy_is_what_a_patched_process_imports(original: Path) -> None:
    """It must not import the checkout that was copied."""
    asked = "import keycluster, keycluster.node.kms.run as r; print(keycluster.__file__); print(r.__file__)"
    with package_copy(original) as folder:
        command = [sys.executable, "-c", asked]
        environment = {"PYTHONPATH": str(folder)}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=True)
        assert all(Path(line).is_relative_to(folder) for line in done.stdout.split())


def test_seeds_refuse_to_run_on_another_package(original: Path, tmp_path: Path) -> None:
    """A hunt in the original would find nothing, and report that as a result."""
    command = [sys.executable, "-m", "keycluster.simulations.planted.seeds", str(tmp_path), "1"]
    environment = {"PYTHONPATH": str(original)}
    done = subprocess.run(command, cwd=original, env=environment, input="", capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "not from the copy" in done.stderr


@pytest.mark.slow
@needs_git
def test_patch_that_does_not_apply_says_so(original: Path) -> None:
    """The error has git's reason and the patch's name."""
    bug = BUGS[0]
    with package_copy(original) as folder:
        apply_patch(bug.name, bug.patch, folder)
        with pytest.raises(PatchFails, match=bug.name):
            apply_patch(bug.name, bug.patch, folder)


def test_missing_git_is_told(original: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The error is a message, not a traceback."""
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(PatchFails, match="no git"):
        apply_patch(BUGS[0].name, BUGS[0].patch, original)


@pytest.mark.parametrize(
    "head",
    [
        "What: a bug\n\n",
        "What: a\nRule: b\nSimulator: moon\nCheckers: c\nSeeds: 1\nIn: cluster/types.py X\n\n",
        "What: a\nRule: b\nSimulator: core\nCheckers: c\nSeeds: many\nIn: cluster/types.py X\n\n",
        "What: a\nRule: b\nSimulator: core\nCheckers: c\nSeeds: 1\n\n",
        "What: a\nWhat: b\nRule: b\nSimulator: core\nCheckers: c\nSeeds: 1\nIn: cluster/types.py X\n\n",
        "What: a\nRule: b\nSimulator: core\nCheckers: c\nSeeds: 1\nBefore: 94b13db\nIn: cluster/types.py X\n\n",
        "Colour: red\nWhat: a\nRule: b\nSimulator: core\nCheckers: c\nSeeds: 1\nIn: cluster/types.py X\n\n",
    ],
)
def test_malformed_head_is_refused(head: str, tmp_path: Path) -> None:
    """A patch without a valid header can't be hunted."""
    path = tmp_path / "odd.patch"
    path.write_text(head + "diff --git a/cluster/types.py b/cluster/types.py\n")
    with pytest.raises(PatchMalformed):
        read_bug(path)
