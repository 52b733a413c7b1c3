"""`make release` is reproducible, its SBOM is exact, and its files run the README's quick start outside the checkout.

The tests build the checkout's last commit, without uncommitted changes.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
from importlib import metadata
from pathlib import Path

import pytest
from packaging.utils import canonicalize_name

from tests.support.cli.packaging import ROOT
from tests.support.processes import ServerProcess
from tests.support.programs import program
from tests.support.shown_output import check_shown_output
from tests.support.site.page import blocks
from tools.python_runtime import ARCHITECTURES
from tools.tree import native_architecture

pytestmark = pytest.mark.timeout(3_600)
README = (ROOT / "README.md").read_text()
COMMIT = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True).strip()
VERSION = f"keycluster {metadata.version('keycluster')} (commit {COMMIT})\n"


def make_release(checkout: Path, *, before: str = "true") -> subprocess.CompletedProcess[str]:
    """Builds in a new clone, after the shell commands `before`."""
    subprocess.run(["git", "clone", "--quiet", "--shared", ROOT, checkout], check=True)
    variables = os.environ | {"PATH": f"{os.environ['PATH']}:{Path(program('helm')).parent}"}
    command = ["sh", "-ec", f"{before}; make release"]
    return subprocess.run(command, cwd=checkout, env=variables, stderr=subprocess.PIPE, text=True, check=False)


def checksums(directory: Path) -> dict[str, str]:
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in directory.iterdir()}


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    done = make_release(checkout := tmp_path_factory.mktemp("first"))
    assert done.returncode == 0, done.stderr
    return checkout / "dist/release"


def test_uncommitted_changes_are_refused(tmp_path: Path) -> None:
    done = make_release(tmp_path, before="echo >> node/kms/run.py")
    assert done.returncode != 0
    assert "Commit or undo these changes:\n M node/kms/run.py" in done.stderr


def test_the_checksums_cover_every_file(release: Path) -> None:
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=release, text=True).splitlines()
    assert checked == [f"{file.name}: OK" for file in sorted(release.glob("keycluster*"))]
    suffixes = ["", ".gz", ".tgz", ".whl", *[".deb", ".json", ".xz"] * 2]
    assert sorted(file.suffix for file in release.iterdir()) == sorted(suffixes)
    assert max(file.stat().st_size for file in release.iterdir()) < 80_000_000


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_the_sbom_lists_exactly_the_package_s_libraries(release: Path, architecture: str, tmp_path: Path) -> None:
    [package] = release.glob(f"*_{architecture}.deb")
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    [libraries] = tmp_path.glob("usr/lib/keycluster/files/lib/*/site-packages")
    installed = list(metadata.distributions(path=[str(libraries)]))
    owned = {file.locate() for library in installed for file in library.files}
    assert {file for file in libraries.rglob("*") if file.is_file() and file.suffix != ".pyc"} == owned

    sbom = json.loads(package.with_suffix(".cdx.json").read_text())
    subject = sbom["metadata"]["component"]
    runtime = [one for one in sbom["components"] if one["purl"].startswith("pkg:conda/")]
    components = [one for one in sbom["components"] if one not in runtime]
    sources = [source for one in runtime for source in one["externalReferences"]]
    pinned = re.findall(
        rf"(?m)^{ARCHITECTURES[architecture].conda}/\S+ (\w+)", (ROOT / "deploy/python.lock").read_text()
    )
    assert sorted(source["hashes"][0]["content"] for source in sources) == sorted(pinned)
    assert subject["hashes"] == [{"alg": "SHA-256", "content": checksums(release)[package.name]}]
    listed = sorted((one["name"], one["version"]) for one in (subject, *components))
    assert listed == sorted((library.name, library.version) for library in installed)
    pins = re.findall(r"(?m)^(\S+)==(\S+)", (ROOT / "deploy/extras.lock").read_text())
    assert sorted((canonicalize_name(one["name"]), one["version"]) for one in components) == sorted(pins)

    [tarball] = release.glob(f"*-{architecture}.tar.xz")
    subprocess.run(
        ["tar", "--extract", "--one-top-level=tree", "--strip-components=1", "-f", tarball], cwd=tmp_path, check=True
    )
    subprocess.run(["diff", "-rq", "--exclude=system", "tree", "usr/lib/keycluster/files"], cwd=tmp_path, check=True)
    if architecture != native_architecture().name:
        return
    python = [tmp_path / "usr/lib/keycluster/files/bin/python", "-I"]
    ask = "from cryptography.hazmat.backends.openssl import backend; print(backend.openssl_version_text())"
    linked = {(inner["name"], inner["version"]) for one in components for inner in one.get("components", ())}
    assert ("openssl", subprocess.check_output([*python, "-c", ask], text=True).split()[1]) in linked
    assert {"sqlite", "libyaml"} < {name for name, _ in linked}
    assert subprocess.check_output([*python, "-m", "keycluster", "--version"], text=True) == VERSION


def test_both_architectures_have_the_same_bytecode(release: Path) -> None:
    """Otherwise the result would depend on which of them the build machine has."""

    def bytecode(tarball: Path) -> dict[str, bytes]:
        with tarfile.open(tarball, "r|xz") as archive:
            files = (member for member in archive if member.name.endswith(".pyc") and "_sysconfig" not in member.name)
            return {
                file.name.partition("/")[2]: hashlib.sha256(archive.extractfile(file).read()).digest() for file in files
            }

    amd64, arm64 = map(bytecode, sorted(release.glob("*.tar.xz")))
    assert [name for name in amd64 if amd64[name] != arm64[name]] == []


def test_a_later_build_in_another_environment_is_identical(release: Path, tmp_path: Path) -> None:
    other = """
        umask 077; mkdir -m 2700 scratch; touch node/untracked.py; export TZ=Asia/Tokyo CFLAGS=-O0 TMPDIR=$PWD/scratch
        git config core.autocrlf true"""
    done = make_release(tmp_path, before=other)
    assert done.returncode == 0, done.stderr
    assert checksums(tmp_path / "dist/release") == checksums(release)

    shutil.copytree(release, tmp_path / "received")
    page = (ROOT / "docs/internals/release.md").read_text()
    guide = blocks("sh", page)
    for script in (*guide["Verify somebody else's build"], *guide["List the libraries"]):
        shown = subprocess.check_output(["sh", "-ec", script], cwd=tmp_path, text=True)
        check_shown_output(page, script, shown)


@pytest.mark.parametrize("source", ["*-any.whl", "*.tar.gz", "git"])
def test_quick_start(release: Path, source: str, tmp_path: Path) -> None:
    home = tmp_path / "home"
    requirement = f"git+file://{release.parents[1]}" if source == "git" else next(release.glob(source))
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home / ".venv"], check=True)
    pip = [sys.executable, "-m", "pip", "--python", home / ".venv", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--no-compile", requirement], cwd=home, check=True)

    _, start, use_aws, use = blocks("sh", README)["Quick start"]
    [script] = blocks("python", README)["Quick start"]
    variables = {"HOME": str(home), "PATH": f"{Path(program('aws')).parent}:{os.defpath}", "SCRIPT": script}
    start = start.replace("keycluster dev", "exec keycluster dev")
    with ServerProcess("-c", f"cd {home}\n{start}", log=tmp_path / "dev.log", program=("bash",), env=variables) as dev:
        dev.wait_for_line("Ctrl-C")
        rest = 'python -c "$SCRIPT"\nkeycluster config template keycluster.service\nkeycluster -V\nkeycluster status'
        commands = ["bash", "-euo", "pipefail", "-c", f"source .venv/bin/activate\n{use_aws}{use}{rest}"]
        shown = subprocess.run(commands, cwd=home, env=variables, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert re.search(r"""^"arn:aws:kms:.*"\n.*\nhello\nb'4111 1111'$""", shown, re.MULTILINE)
    assert f"ExecStart={home}/.venv/bin/keycluster node run " in shown
    assert VERSION in shown
    assert len(re.findall(rf"(?m) {COMMIT[:8]}$", shown)) == 3, "each node's row in `status`"
