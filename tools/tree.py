"""Builds the *tree*: a directory with Python, Keycluster and all extras, which runs wherever it lies.

The tarball, the Debian package and the image have this tree as their content:

    bin/keycluster    the command
    install           copies the tree to /usr/lib/keycluster, and creates the services' users
    python, lib/      the interpreter, its libraries, and all Python packages
    system/           the files that belong elsewhere on a machine, such as the systemd units
    licences/         those of Python and its libraries. A Python package names its own in its `.dist-info`
    components.json   the versions and origins of Python and its libraries
"""

import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tools.binaries import replace_bytes
from tools.python_runtime import ARCHITECTURES, NOWHERE, PYTHON, ROOT, Architecture, lay_out_python

GLIBC_MINOR: Final = 28
"""The tree needs glibc 2.28 or newer, as the wheels do."""
PACKAGES: Final = f"lib/{PYTHON}/site-packages"
UNUSED: Final = ("bin", "apsw/sqlite_extra_binaries", "apsw/tests")
"""Pip's scripts name the build's Python. Keycluster loads no SQLite extension."""
AWS_SERVICES: Final = (
    *("cloudhsmv2", "cloudtrail", "iam", "kms", "resourcegroupstaggingapi", "s3", "sts"),
    *("signin", "sso", "sso-oidc"),  # For botocore's sources of credentials.
)
"""The models that botocore keeps. Those of AWS's other services would be a quarter of the package."""
DOCS: Final = "usr/share/doc/keycluster"
NEEDRESTART: Final = "etc/needrestart/conf.d/keycluster.conf"
COPIED: Final = {
    "bin/keycluster": "deploy/tree/keycluster",
    "install": "deploy/tree/install",
    f"system/{NEEDRESTART}": "deploy/tree/needrestart.conf",
    # Not below doc/, which minimal systems don't install.
    "system/usr/share/keycluster/alerts.yml": "monitoring/alerts.yml",
    "system/usr/share/keycluster/dashboard.json": "monitoring/dashboard.json",
}
COMPLETIONS: Final = {
    "bash": "usr/share/bash-completion/completions/keycluster",
    "zsh": "usr/share/zsh/vendor-completions/_keycluster",
}
PIP: Final = (sys.executable, "-W", "ignore", "-m", "pip", "--quiet", "--disable-pip-version-check")
STEP_S_MAX: Final = 1_800


def native_architecture() -> Architecture:
    found = (one for one in ARCHITECTURES.values() if (sys.platform, one.machine) == ("linux", platform.machine()))
    return next(found, None) or sys.exit("error: build on Linux, on amd64 or arm64")


def build_tree(tree: Path, architecture: Architecture, *, wheel: Path, native: Path) -> None:
    """`native` is the tree for this machine, which writes the completions. It may be `tree` itself."""
    components = lay_out_python(tree, architecture)
    write(tree / "components.json", json.dumps(components, indent=2) + "\n")
    _install_packages(tree / PACKAGES, architecture, wheel)
    _compile(tree / "lib" / PYTHON)
    for name, source in COPIED.items():
        write(tree / name, (ROOT / source).read_text())
    for shell, name in COMPLETIONS.items():
        write(tree / "system" / name, run(native / "python", "-I", "-m", "keycluster", "completion", shell))
    for template in (tree / PACKAGES / "keycluster/templates").iterdir():
        place = "usr/lib/systemd/system" if template.suffix in (".service", ".timer") else f"{DOCS}/examples"
        write(tree / "system" / place / template.name, template.read_text())
    for page in (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "docs").rglob("*.svg")):
        write(tree / "system" / DOCS / page.relative_to(ROOT), page.read_text())
    (tree / "system/usr/bin").mkdir()
    (tree / "system/usr/bin/keycluster").symlink_to("../lib/keycluster/current/bin/keycluster")
    programs = {tree / name for name in ("python", "install", "bin/keycluster")}
    for path in (tree, *tree.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or path in programs else 0o644)


def _compile(library: Path) -> None:
    """The services can't write bytecode, and copying changes the times with which Python validates it by default."""
    options = ("-q", "--invalidation-mode", "unchecked-hash", "-s", library, library)
    with tempfile.TemporaryDirectory() as directory:
        # The result depends on whether the compiler's own modules have bytecode, so it gets a copy that has none.
        lay_out_python(compiler := Path(directory), native_architecture())
        run(compiler / "python", "-I", "-B", "-m", "compileall", *options)


def _install_packages(packages: Path, architecture: Architecture, wheel: Path) -> None:
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 4, -1)), "manylinux2014"]
    platforms = [f"--platform={tag}_{architecture.machine}" for tag in tags]
    pip = (*PIP, "install", "--root-user-action=ignore")
    options = ("--no-compile", "--no-deps", "--only-binary=:all:", f"--python-version={PYTHON[6:]}", *platforms)
    run(*pip, *options, "--target", packages, "--require-hashes", "--requirement", ROOT / "deploy/extras.lock")
    shutil.rmtree(packages / "bin")
    run(*pip, *options, "--target", packages, "--no-index", wheel)
    for name in UNUSED:
        shutil.rmtree(packages / name)
    for model in (packages / "botocore/data").iterdir():
        if model.is_dir() and model.name not in AWS_SERVICES:
            shutil.rmtree(model)
    # The OpenSSL in `cryptography` would read a configuration and providers below the path of its own build.
    [binding] = packages.glob("cryptography/hazmat/bindings/_rust.*.so")
    replace_bytes(binding, b"/opt/pyca/cryptography/", NOWHERE + b"/cryptography/")
    for origin in packages.glob("*.dist-info/direct_url.json"):  # It has the wheel's path.
        origin.unlink()
    for record in packages.glob("*.dist-info/RECORD"):
        rows = {line.partition(",")[0]: line for line in record.read_text().splitlines()}
        kept = (
            f"{name},," if packages / name == binding else row
            for name, row in rows.items()
            if (packages / name).exists()
        )
        record.write_text("".join(f"{row}\n" for row in kept))


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def run(*command: str | os.PathLike[str]) -> str:
    return subprocess.check_output(command, text=True, timeout=STEP_S_MAX)
