"""Builds the Debian package from a directory of wheels, for `make package`.

The package has a virtual environment for the Python that builds it, so it fits only machines of the same architecture
that have that Python at the same path. deploy/debian/ has its control file and maintainer scripts.
"""

import argparse
import gzip
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from email.utils import formatdate
from importlib.metadata import distributions
from pathlib import Path
from string import Template
from typing import Final

from keycluster.cli.common.installation import PACKAGE_PROGRAM, TEMPLATES, is_hidden_from_services, template
from keycluster.node.system.commit import run_git
from keycluster.node.system.installation import PACKAGE_DIRECTORY

ROOT: Final = Path(__file__).parents[1]
PYTHON: Final = f"python{sys.version_info.major}.{sys.version_info.minor}"
INTERPRETER: Final = Path(sys.base_prefix, "bin", PYTHON).resolve()
EXTRAS: Final = ("s3", "aws", "kubernetes", "console", "yaml")
COMPLETIONS: Final = {
    "bash": "usr/share/bash-completion/completions/keycluster",
    "zsh": "usr/share/zsh/vendor-completions/_keycluster",
}
MAINTAINER: Final = "The Keycluster project"
DOCS: Final = "usr/share/doc/keycluster"
NEEDRESTART: Final = "/etc/needrestart/conf.d/keycluster.conf"
STEP_S_MAX: Final = 1_800


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--wheels", type=Path, default=ROOT / "wheels", help="Keycluster and all that it needs")
    parser.add_argument("--to", type=Path, default=ROOT / "dist", help="the directory for the package")
    parser.add_argument("--revision", default="1", help="the Debian revision; raise it to rebuild one version")
    options = parser.parse_args()
    if shutil.which("dpkg-deb") is None:
        sys.exit("error: build the package on Debian or Ubuntu")
    if is_hidden_from_services(INTERPRETER):
        sys.exit(f"error: the services couldn't see {INTERPRETER}: build with a Python below /usr or /opt")
    os.umask(0o022)
    with tempfile.TemporaryDirectory() as directory:
        print(build(Path(directory, "root"), wheels=options.wheels, to=options.to, revision=options.revision))


def build(root: Path, *, wheels: Path, to: Path, revision: str) -> Path:
    """Lays out the package's files below `root`, and returns the package."""
    environment = root / PACKAGE_DIRECTORY.relative_to("/") / "files"
    version = f"{_install(environment, wheels)}-{revision}"
    for shell, name in COMPLETIONS.items():
        _write(root / name, _run(environment / "bin/python", "-I", "-B", "-m", "keycluster", "completion", shell))
    for name in TEMPLATES:
        place = "usr/lib/systemd/system" if name.endswith((".service", ".timer")) else f"{DOCS}/examples"
        _write(root / place / name, template(name, program=PACKAGE_PROGRAM))
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "docs").rglob("*.svg")):
        _write(root / DOCS / page.relative_to(ROOT), page.read_text())
    for name in ("alerts.yml", "dashboard.json"):  # Not below doc/, which minimal systems don't install.
        _write(root / "usr/share/keycluster" / name, (ROOT / "monitoring" / name).read_text())
    _write(root / NEEDRESTART.removeprefix("/"), (ROOT / "deploy/debian/needrestart.conf").read_text())
    _write(root / "usr/share/lintian/overrides/keycluster", (ROOT / "deploy/debian/lintian-overrides").read_text())
    program = root / PACKAGE_PROGRAM.removeprefix("/")
    program.parent.mkdir()
    program.symlink_to("../lib/keycluster/current/bin/keycluster")
    architecture = _run("dpkg", "--print-architecture").strip()
    _describe(root, version=version, architecture=architecture)
    to.mkdir(parents=True, exist_ok=True)
    package = to / f"keycluster_{version}_{architecture}.deb"
    # By default, a machine with one CPU would compress differently, and get another checksum.
    _run("dpkg-deb", "--root-owner-group", "-Zxz", "-z1", "--threads-max=1", "--build", root, package)
    return package


def _install(environment: Path, wheels: Path) -> str:
    """Creates a virtual environment that works at any path, and returns Keycluster's version."""
    libraries = environment / "lib" / PYTHON / "site-packages"
    pip = ("install", "--quiet", "--disable-pip-version-check", "--no-compile", "--no-index", "--find-links", wheels)
    wanted = [f"keycluster[{extra}]" for extra in EXTRAS]
    # Isolated, because PIP_FIND_LINKS could offer newer versions than the pinned ones.
    _run(sys.executable, "-m", "pip", "--isolated", *pip, "--target", libraries, *wanted)
    _remove_scripts(libraries)
    _write(environment / "pyvenv.cfg", f"home = {INTERPRETER.parent}\ninclude-system-site-packages = false\n")
    (environment / "bin").mkdir()
    (environment / "bin/python").symlink_to(INTERPRETER)
    # The services can't write bytecode, and dpkg would change the times with which Python validates it by default.
    compiling = ("-q", "--invalidation-mode", "unchecked-hash", "-s", libraries)
    _run(INTERPRETER, "-I", "-m", "compileall", *compiling, libraries)
    [installed] = distributions(name="keycluster", path=[str(libraries)])
    for file in installed.files or ():  # The dependencies' files stay as their authors published them.
        if file.suffix == ".so":
            _run("strip", "--strip-unneeded", libraries / file)
    return installed.version


def _remove_scripts(libraries: Path) -> None:
    """Removes the scripts that pip wrote, and their checksums, because they have the path of the build's Python."""
    shutil.rmtree(libraries / "bin")
    for record in libraries.glob("*.dist-info/RECORD"):
        lines = record.read_text().splitlines(keepends=True)
        record.write_text("".join(line for line in lines if not line.startswith("../../bin/")))


def _describe(root: Path, *, version: str, architecture: str) -> None:
    """Adds the changelog, the control file, the maintainer scripts, and the checksums for `dpkg --verify`."""
    maintainer = _maintainer()
    (root / DOCS / "changelog.Debian.gz").write_bytes(gzip.compress(_changelog(version, maintainer).encode(), mtime=0))
    files = sorted(path for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    sums = (hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest() for path in files)
    lines = (f"{digest}  {path.relative_to(root)}\n" for digest, path in zip(sums, files, strict=True))
    _write(root / "DEBIAN/md5sums", "".join(lines))
    python_package = _package_of(INTERPRETER)
    control = Template((ROOT / "deploy/debian/control").read_text()).substitute(
        version=version,
        architecture=architecture,
        kibibytes=sum(path.stat().st_size // 1024 + 1 for path in files),
        maintainer=maintainer,
        python=f"{python_package}, " if python_package else "",
        libc=platform.libc_ver()[1],
    )
    _write(root / "DEBIAN/control", control)
    _write(root / "DEBIAN/conffiles", f"{NEEDRESTART}\n")
    scripts = {name: (ROOT / "deploy/debian" / name).read_text() for name in ("postinst", "prerm", "postrm")}
    if python_package is None:  # Otherwise it would run before apt has installed that package.
        scripts["preinst"] = _preinst()
    for name, script in scripts.items():
        _write(root / "DEBIAN" / name, script)
        (root / "DEBIAN" / name).chmod(0o755)


def _package_of(interpreter: Path) -> str | None:
    """Returns the Debian package that provides this Python with its standard library, if dpkg installed it."""
    search = ["dpkg-query", "--search", str(interpreter)]
    try:
        found = subprocess.check_output(search, stderr=subprocess.DEVNULL, text=True)
    except subprocess.CalledProcessError:
        return None
    return found.splitlines()[-1].partition(":")[0].removesuffix("-minimal")  # Diversions are listed first.


def _preinst() -> str:
    script = (ROOT / "deploy/debian/preinst").read_text().replace("@ABI@", sysconfig.get_config_var("SOABI"))
    script = script.replace("@VERSION@", sysconfig.get_python_version())
    return script.replace("@INTERPRETER@", shlex.quote(str(INTERPRETER)))


def _maintainer() -> str:
    """Debian requires an address. The project has none, so this takes the builder's or that of the commit's author."""
    address = os.environ.get("DEBEMAIL", "")
    if not address and (ROOT / ".git").exists():
        address = run_git(ROOT, "log", "-1", "--no-show-signature", "--format=%ae")
    if not address:
        print("warning: the package has no maintainer's address: set DEBEMAIL to yours", file=sys.stderr)
        return MAINTAINER
    return address if "<" in address else f"{MAINTAINER} <{address}>"


def _changelog(version: str, maintainer: str) -> str:
    date = formatdate(float(os.environ.get("SOURCE_DATE_EPOCH") or time.time())).replace("-0000", "+0000")
    return (
        f"keycluster ({version}) stable; urgency=medium\n\n"
        f"  * See /{DOCS}/docs/operate/upgrade.md.\n\n"
        f" -- {maintainer}  {date}\n"
    )


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def _run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=STEP_S_MAX, check=True).stdout


if __name__ == "__main__":
    main()
