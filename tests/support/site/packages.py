"""Builds the wheels and the Debian package of this checkout, without the minutes that compiling takes.

`KEYCLUSTER_PACKAGES` names a directory that keeps them from run to run, such as a checkout after `make package`.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.cli.packaging import ROOT, SOURCES
from tests.support.site.kept_directory import kept_directory


def build_packages(directory: Path) -> tuple[Path, Path]:
    """Returns the directory of wheels and the Debian package."""
    with kept_directory("KEYCLUSTER_PACKAGES", directory) as kept:
        wheels, dist = kept / "wheels", kept / "dist"
        if not any(dist.glob("*.deb")):
            pip = ["wheel", "--quiet", "--wheel-dir", wheels, "--require-hashes", "-r", "deploy/extras.lock"]
            subprocess.run([sys.executable, "-m", "pip", *pip], cwd=ROOT, timeout=600, check=True)
            build_release(wheels)
            package = [sys.executable, "-m", "tools.package", "--wheels", wheels, "--to", dist]
            subprocess.run(package, cwd=ROOT, timeout=600, check=True)
    return wheels, next(dist.glob("*.deb"))


def build_release(wheels: Path, suffix: str = "") -> None:
    """Builds a wheel of this checkout, with `suffix` appended to its version."""
    with tempfile.TemporaryDirectory() as folder:
        for name in SOURCES:
            source, copy = ROOT / name, Path(folder, name)
            if source.is_dir():
                shutil.copytree(source, copy, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                copy.write_text(re.sub(r'^(version = ".+)"$', rf'\g<1>{suffix}"', source.read_text(), flags=re.M))
        build = f"from setuptools import build_meta; build_meta.build_wheel({str(wheels)!r})"
        subprocess.run([sys.executable, "-c", build], cwd=folder, capture_output=True, timeout=120, check=True)
