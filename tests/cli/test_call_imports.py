"""A short call spends most of its CPU time on imports, so common calls must not import what they don't use."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from keycluster.cli.tree import MODULES
from keycluster.client import operations
from tests.support.paths import TESTS
from tests.support.region.dev_region import dev_region

PROGRAM = """
import atexit, sys
atexit.register(lambda: print(*sys.modules, file=sys.stderr))
from keycluster.__main__ import main
sys.exit(main())
"""
UNUSED = {"trio", "cryptography", "rich", "keycluster.node", "keycluster.cluster.schema", "keycluster.cluster.wire.iam"}
UNUSED_BY_KEY_USERS = {
    "shutil",
    "keycluster.cli.keys.signature_commands",
    "keycluster.client.envelope.data_keys",
    "keycluster.client.failover",
    "keycluster.cluster.wire.access",
    "keycluster.cluster.wire.admin",
    "keycluster.cluster.wire.sts",
}
COMMAND_MODULES = {f"keycluster.cli.{module}": words for module, words in MODULES.items()}


def call(*words: str, given: str = "") -> tuple[str, set[str]]:
    """Returns the output, and the modules that were imported."""
    command = [sys.executable, "-c", PROGRAM, *words]
    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout, set(done.stderr.splitlines()[-1].split())


def test_help_imports_no_command() -> None:
    assert call("--help")[1] & {*UNUSED, *COMMAND_MODULES, "msgspec", "asyncio"} == set()


@pytest.mark.slow
def test_common_calls_import_only_what_they_use(tmp_path: Path) -> None:
    with dev_region(tmp_path / "region", "--nodes", "1") as region:

        def checked(noun: str, *words: str, given: str = "", unused: set[str] = UNUSED_BY_KEY_USERS) -> str:
            output, modules = call("--endpoints", str(region.endpoints_file), noun, *words, given=given)
            others = {module for module, nouns in COMMAND_MODULES.items() if noun not in nouns}
            assert modules & (UNUSED | unused | others) == set()
            return output

        key = checked("key", "create").strip()
        assert checked("data", "decrypt", given=checked("data", "encrypt", "--key", key, given="secret")) == "secret"
        checked("key", "describe", key)
        checked("key", "list", unused=set())
        checked("status", unused=set())


def test_code_that_runs_on_asyncio_uses_no_trio() -> None:
    """`run_calls` and the functions that wrap it run on asyncio, where a call of trio would fail."""
    sources = {path: path.read_text() for path in (TESTS.parent / "keycluster/cli").rglob("*.py")}
    callers = [path for path, text in sources.items() if re.search(r"\b(run_calls|with_client|with_key)\(", text)]
    assert len(callers) > 10
    assert [path.name for path in callers if re.search(r"\bimport trio\b", sources[path])] == []


def test_a_client_discovers_nodes_without_a_further_import() -> None:
    """An import fails while the application is out of file descriptors, and a failed task stops its client."""
    program = "import sys, keycluster.client.region; sys.exit('keycluster.cluster.wire.nodes' not in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_console_imports_what_its_clients_need_at_its_start() -> None:
    """`pip install --upgrade` may replace the files while it runs."""
    program = "import sys, keycluster.console.server; print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True, text=True).stdout
    [wire] = re.findall(r"^lazy from keycluster.cluster.wire import (.*)", Path(operations.__file__).read_text(), re.M)
    needed = {"client.iam", "client.renewal", *(f"cluster.wire.{name}" for name in ["sts", *wire.split(", ")])}
    assert {f"keycluster.{name}" for name in needed} - set(imported.split()) == set()
