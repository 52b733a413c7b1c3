"""Builds the tarball and the Debian package of the tree (`tree.py`), for `make package`.

deploy/debian/ has the package's control file and maintainer scripts.
"""

import argparse
import gzip
import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from email.utils import formatdate
from pathlib import Path
from string import Template
from typing import Final

from keycluster.node.common.system.commit import run_git
from tools.python_runtime import ARCHITECTURES, ROOT, Architecture
from tools.tree import DOCS, GLIBC_MINOR, NEEDRESTART, PIP, build_tree, native_architecture, run, write

FORMATS: Final = ("tarball", "deb", "directory")
MAINTAINER: Final = "The Keycluster project"
XZ_LEVEL: Final = 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--architectures", nargs="+", choices=ARCHITECTURES, help="(default: this machine's)")
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=FORMATS[:2], help="(default: tarball deb)")
    parser.add_argument("--wheel", type=Path, help="Keycluster's wheel (default: build it from this checkout)")
    parser.add_argument("--to", type=Path, default=ROOT / "dist", help="the directory for the results")
    parser.add_argument("--revision", default="1", help="the Debian revision; raise it to rebuild one version")
    options = parser.parse_args()
    if "deb" in options.formats and shutil.which("dpkg-deb") is None:
        sys.exit("error: the Debian package needs dpkg-deb. For the tarball alone, run: make package FORMATS=tarball")
    os.umask(0o022)
    options.to.mkdir(parents=True, exist_ok=True)
    try:
        with tempfile.TemporaryDirectory() as directory:
            _build(Path(directory), options)
    except (OSError, subprocess.SubprocessError) as error:
        sys.exit(f"error: {error}")


def _build(directory: Path, options: argparse.Namespace) -> None:
    native, wheel = native_architecture(), options.wheel or _build_wheel(directory)
    wanted, version = options.architectures or [native.name], wheel.name.split("-")[1]
    for name in dict.fromkeys([native.name, *wanted]):
        print(f"building the tree for {name}", file=sys.stderr)
        build_tree(tree := directory / name, ARCHITECTURES[name], wheel=wheel, native=directory / native.name)
        if name not in wanted:
            continue
        result = options.to / f"keycluster-{version}-linux-{name}"
        if "directory" in options.formats:
            shutil.rmtree(result, ignore_errors=True)
            print(tree.copy(result, follow_symlinks=False, preserve_metadata=True))
        if "tarball" in options.formats:
            print(_tarball(tree, result))
        if "deb" in options.formats:
            print(_debian_package(tree, ARCHITECTURES[name], f"{version}-{options.revision}", options.to))


def _build_wheel(directory: Path) -> Path:
    run(*PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", directory, ROOT)
    return next(directory.glob("*.whl"))


def _tarball(tree: Path, name: Path) -> Path:
    date = _date()

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        return member.replace(uid=0, gid=0, uname="", gname="", mtime=date, deep=False)

    file = name.with_name(f"{name.name}.tar.xz")
    with tarfile.open(file, "w:xz", preset=XZ_LEVEL) as archive:
        archive.add(tree, name.name, filter=anonymous)
    return file


def _debian_package(tree: Path, architecture: Architecture, version: str, to: Path) -> Path:
    root, package = tree.with_suffix(".deb"), to / f"keycluster_{version}_{architecture.name}.deb"
    shutil.copytree(tree / "system", root, symlinks=True)
    files = shutil.copytree(tree, root / "usr/lib/keycluster/files", symlinks=True, copy_function=os.link)
    shutil.rmtree(files / "system")
    write(root / "usr/share/lintian/overrides/keycluster", (ROOT / "deploy/debian/lintian-overrides").read_text())
    _describe(root, version=version, architecture=architecture.name)
    # By default, a machine with one CPU would compress differently, and get another checksum.
    run("dpkg-deb", "--root-owner-group", "-Zxz", f"-z{XZ_LEVEL}", "--threads-max=1", "--build", root, package)
    return package


def _describe(root: Path, *, version: str, architecture: str) -> None:
    """Adds the changelog, the control file, the maintainer scripts, and the checksums for `dpkg --verify`."""
    maintainer = _maintainer()
    (root / DOCS / "changelog.Debian.gz").write_bytes(gzip.compress(_changelog(version, maintainer).encode(), mtime=0))
    files = sorted(path for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    sums = (hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest() for path in files)
    lines = (f"{digest}  {path.relative_to(root)}\n" for digest, path in zip(sums, files, strict=True))
    write(root / "DEBIAN/md5sums", "".join(lines))
    control = Template((ROOT / "deploy/debian/control").read_text()).substitute(
        version=version,
        architecture=architecture,
        kibibytes=sum(path.stat().st_size // 1024 + 1 for path in files),
        maintainer=maintainer,
        libc=f"2.{GLIBC_MINOR}",
    )
    write(root / "DEBIAN/control", control)
    write(root / "DEBIAN/conffiles", f"/{NEEDRESTART}\n")
    for name in ("postinst", "prerm", "postrm"):
        write(root / "DEBIAN" / name, (ROOT / "deploy/debian" / name).read_text())
        (root / "DEBIAN" / name).chmod(0o755)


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
    date = formatdate(_date()).replace("-0000", "+0000")
    return (
        f"keycluster ({version}) stable; urgency=medium\n\n"
        f"  * See /{DOCS}/docs/operate/upgrade.md.\n\n"
        f" -- {maintainer}  {date}\n"
    )


def _date() -> int:
    return int(os.environ.get("SOURCE_DATE_EPOCH") or time.time())


if __name__ == "__main__":
    main()
