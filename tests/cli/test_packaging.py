"""The built packages contain only `keycluster.*`, so that an application can have its own `client` package."""

import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from importlib import metadata
from pathlib import Path

import httpx
import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from keycluster.cli.common.installation import TEMPLATES
from tests.support.cli.packaging import ROOT, commit_all, copy_sources
from tests.support.region.dev_region import dev_region

LAYERS = {
    "cli",
    "client",
    "cluster",
    "console",
    "health",
    "host",
    "kubernetes",
    "node",
    "officer",
    "reports",
    "review",
    "simulations",
    "trail",
}


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a wheel and a source distribution, built from a copy of the checkout."""
    copy = tmp_path_factory.mktemp("copy")
    copy_sources(copy)
    commit_all(copy)
    (copy / "build/lib/keycluster").mkdir(parents=True)
    (copy / "build/lib/keycluster/left_by_an_earlier_build.py").touch()
    done = subprocess.run(
        [sys.executable, "-c", "from setuptools import build_meta as b; b.build_wheel('.'); b.build_sdist('.')"],
        cwd=copy,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return copy


@pytest.mark.slow
def test_the_wheel_holds_keycluster_alone(built: Path) -> None:
    """It has every module of every layer and the py.typed marker, and nothing else at the top level."""
    with zipfile.ZipFile(next(built.glob("*.whl"))) as wheel:
        names = wheel.namelist()
    assert {name.partition("/")[0].partition("-")[0] for name in names} == {"keycluster"}
    modules = {name for name in names if name.endswith(".py")}
    expected = {
        f"keycluster/{layer}/{path.relative_to(folder).as_posix()}"
        for layer in LAYERS
        for folder in [(built / "keycluster" / layer).resolve()]
        for path in folder.rglob("*.py")
        if path.parent.name != "measurements"  # They run only from a checkout.
    }
    top_level = "__init__", "__main__", "child", "errors", "hsm", "testing"
    assert modules == expected | {f"keycluster/{name}.py" for name in top_level}
    assert {"keycluster/py.typed", *(f"keycluster/templates/{name}" for name in TEMPLATES)} <= set(names)
    assert not any(name.endswith(".so") for name in names)


@pytest.mark.slow
def test_the_console_runs_from_the_installed_wheel(built: Path, tmp_path: Path) -> None:
    """The wheel has every template and static file, and serves pages outside the checkout."""
    installed, wheel = tmp_path / "installed", next(built.glob("*.whl"))
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-index", "--no-deps"]
    subprocess.run([*pip, "--no-compile", "--target", installed, wheel], check=True)

    def files(root: Path) -> set[Path]:
        return {path.relative_to(root) for path in root.glob("keycluster/console/**/*.*") if path.suffix != ".pyc"}

    assert files(installed) == files(ROOT)
    # With -S, the editable installation of the checkout isn't importable.
    environment = {"PYTHONPATH": f"{installed}:{sysconfig.get_path('purelib')}"}
    with dev_region(tmp_path / "region", "--nodes", "1") as region:
        command = [sys.executable, "-S", "-m", "keycluster", "console", "--listen=127.0.0.1:0", "--login-link"]
        command += ["--endpoints", str(region.endpoints_file)]
        with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as console:
            try:
                url, link = (console.stdout.readline().split()[-1] for _ in range(2))
                with httpx.Client(base_url=url, trust_env=False, timeout=60) as http:
                    http.get(link)
                    assert "Replicated log" in http.get("/").text
                    assert http.get("/keys").status_code == http.get("/static/console.css").status_code == 200
            finally:
                console.terminate()


@pytest.mark.slow
def test_the_source_distribution_is_whole(built: Path) -> None:
    """It has regular files where the checkout has symbolic links, which some systems lack."""
    with tarfile.open(next(built.glob("*.tar.gz"))) as archive:
        members = archive.getmembers()
    assert not any(member.issym() or member.islnk() for member in members)
    inside = {"/".join(member.name.split("/")[1:3]) for member in members}
    assert {f"keycluster/{layer}" for layer in LAYERS} <= inside
    assert {"pyproject.toml", "setup.py", "README.md"} <= inside


@pytest.mark.slow
def test_builds_record_the_commit_and_leave_the_checkout_alone(built: Path) -> None:
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=built)
    with zipfile.ZipFile(next(built.glob("*.whl"))) as wheel, tarfile.open(next(built.glob("*.tar.gz"))) as sources:
        assert wheel.read("keycluster/COMMIT") == commit
        assert sources.extractfile(f"{sources.getnames()[0]}/keycluster/COMMIT").read() == commit
    assert not subprocess.check_output(["git", "diff"], cwd=built)


@pytest.mark.slow
def test_a_checkout_without_links_refuses_to_build(tmp_path: Path) -> None:
    """With core.symlinks=false, Git writes a link's target into a plain file."""
    for name in ("setup.py", "pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "keycluster").mkdir()
    for layer in LAYERS - {"cli", "console", "health", "kubernetes", "review"}:
        (tmp_path / "keycluster" / layer).write_text(f"../{layer}")
    build = [sys.executable, "-c", "from setuptools import build_meta as b; b.build_wheel('.')"]
    done = subprocess.run(build, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "core.symlinks=true" in done.stderr
    assert not list(tmp_path.glob("*.whl"))


def test_users_get_ranges_and_developers_pins() -> None:
    """The metadata gives lower bounds; exact versions with hashes live in the lock file alone."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert all(">=" in requirement and "==" not in requirement for requirement in project["dependencies"])
    locked = (ROOT / "requirements.lock").read_text()
    for requirement in [*project["dependencies"], *project["optional-dependencies"]["dev"]]:
        assert f"\n{Requirement(requirement).name.lower()}==" in f"\n{locked}"
    assert locked.count("--hash=sha256:") > locked.count("==")
    pins, runtime_pins, image_pins, release_pins = (
        {line.partition(" ")[0] for line in (ROOT / name).read_text().splitlines() if "==" in line}
        for name in ("requirements.lock", "runtime.lock", "deploy/extras.lock", "deploy/release.lock")
    )
    assert len(project["dependencies"]) <= len(runtime_pins) < len(pins)
    assert runtime_pins < image_pins < pins
    names = [pin.partition("==")[0] for pin in pins | release_pins]
    assert len(names) == len(set(names)), "a release would be built with other versions than were tested"


def test_the_pins_install_on_the_oldest_supported_python() -> None:
    """`make lock` resolves for the Python that runs it, which may be newer than a user's."""
    oldest = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"].removeprefix(">=")
    names = [line.partition("==")[0] for line in (ROOT / "requirements.lock").read_text().splitlines() if "==" in line]
    required = {name: metadata.metadata(name).get("Requires-Python", "") for name in names}
    assert not {name: versions for name, versions in required.items() if oldest not in SpecifierSet(versions)}
