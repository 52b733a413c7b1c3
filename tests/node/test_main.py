"""The servers start without the command line, and load only the code that the security page lists."""

import os
import re
import subprocess
import sys
from importlib.metadata import packages_distributions
from urllib.request import urlopen

import pytest

from keycluster.cli.tree import build_parser
from keycluster.node.main import SERVERS, parse_server_command
from tests.support.node.hsm.node_processes import CONFIG
from tests.support.paths import TESTS
from tests.support.ports import free_address
from tests.support.processes import start_node
from tests.support.region.hosts import Hosts

ROOT = TESTS.parent
HSM_LINES_MAX = 42_000
VERBOSE = {"PYTHONVERBOSE": "1"}
HELPERS = (
    "node.kms.audit.packing",
    "trail.lookup.process",
    "node.common.seals.pkcs11_helper",
    "node.hsm.token.pkcs11.worker",
    "node.kms.serving.private_key_check",
    "node.common.system.page_cache",
    "node.common.system.row_sum_process",
    "cli.common.seal_kms_helper",
)


def imported(log):
    """Returns the modules in the output of PYTHONVERBOSE, which request servers inherit."""
    return set(re.findall(r"import '([\w.]+)' #", log))


def imported_by(code):
    return imported(subprocess.run([sys.executable, "-vc", code], capture_output=True, text=True, check=True).stderr)


def packages(modules):
    """Omits those that the interpreter loads at every start, for `.pth` files."""
    owners = packages_distributions()
    names = {module.partition(".")[0] for module in modules - imported_by("")} - {"keycluster"}
    return {owner.lower().replace("_", "-") for name in names for owner in owners.get(name, ())}


def listed(server):
    page = (ROOT / "docs/reference/security.md").read_text()
    return set(re.findall(rf"^\| `([\w-]+)` \| (?:both|{server}) \| \w", page, re.MULTILINE))


def ours(modules, pattern):
    """Returns Keycluster's modules whose names begin with a match."""
    return {name.removeprefix("keycluster.") for name in modules if re.match(rf"keycluster\.({pattern})", name)}


def line_count(modules):
    paths = (ROOT / "keycluster" / name.replace(".", "/") for name in ours(modules, ""))
    files = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py") for path in paths)
    count = sum(file.read_text().count("\n") for file in files)
    print(f"{count:,} lines of Keycluster")
    return count


def scrape(address):
    with urlopen(f"http://{address}/metrics", timeout=30) as response:
        assert b"keycluster_" in response.read()


@pytest.mark.slow
def test_a_running_kms_node_and_its_request_server_load_only_listed_code(tmp_path):
    hosts, metrics = Hosts(tmp_path), free_address()
    hosts.configure("a", az="a", processes=2, settings=f'[metrics]\nlisten = "{metrics}"\n')
    hosts.init("a")
    with start_node(tmp_path / "a/node.toml", log=tmp_path / "log", env=os.environ | VERBOSE) as node:
        node.wait_for_line("import 'keycluster.node.kms.processes.run'")
        node.wait_until(hosts.leader)
        hosts.run("data", "encrypt", "--key", hosts.run("key", "create"), given=b"secret")
        scrape(metrics)
        assert node.stop() == 0
    modules = imported(node.output())
    assert line_count(modules) > 0
    assert packages(modules) == listed("KMS")
    # `cli` has only a docstring. It is the package of the name by which request servers are started.
    assert ours(modules, r"cli\.|client|console|simulations|trail|officer|node\.hsm") == set()


@pytest.mark.slow
def test_a_running_hsm_node_loads_only_listed_code(tmp_path):
    hosts, metrics, config = Hosts(tmp_path), free_address(), tmp_path / "a.toml"
    ports = f'[kmip]\nlisten = "{free_address()}"\n[metrics]\nlisten = "{metrics}"\n'
    config.write_text(CONFIG.format(name="a", address=free_address()) + ports)
    (tmp_path / "passphrase").write_text("a long passphrase\n")
    officer = ("--tenant", "tenant", "--passphrase-file", "passphrase")
    hosts.run("hsm", "init", "--config", str(config), *officer)
    with start_node(config, is_hsm=True, log=tmp_path / "log", env=os.environ | VERBOSE) as node:
        node.wait_for_line("is up")
        hosts.run("hsm", "service-user", "list", *officer)
        scrape(metrics)
        assert node.stop() == 0
    modules = imported(node.output())
    assert line_count(modules) < HSM_LINES_MAX
    assert packages(modules) == listed("HSM")
    assert ours(modules, r"cli|console|simulations|trail|officer|node\.kms") == set()
    assert ours(modules, r"cluster\.(schema|policies|authorisation|state_machine|raft|leases)") == set()


@pytest.mark.slow
def test_helper_processes_import_only_listed_packages():
    modules = imported_by("\n".join(f"import keycluster.{helper}" for helper in HELPERS))
    assert packages(modules) - listed("KMS") == {"anyio"}
    assert ours(modules, r"cli\.") == {"cli.common", "cli.common.seal_kms_helper"}


@pytest.mark.parametrize("command", [" ".join(words) for words in SERVERS])
@pytest.mark.parametrize(
    "line", ["{} --config x", "--json {} --config=x", "{} --json --config run --log-level debug --parent 7"]
)
def test_a_server_reads_its_options_as_the_command_line_does(command, line):
    words = line.format(command).split()
    options = vars(parse_server_command(words))
    del options["server"]
    assert options.items() <= vars(build_parser(words).parse_args(words)).items()


@pytest.mark.parametrize(
    "line",
    [
        "node",
        "node join --config x",
        "hsm --config x",
        "node --config x run",
        "node run --conf x",
        "node run --config x --help",
        "hsm run --config x --log-level loud",
    ],
)
def test_other_commands_help_and_usage_errors_are_left_to_the_command_line(line, capsys):
    assert parse_server_command(line.split()) is None
    assert capsys.readouterr() == ("", "")
