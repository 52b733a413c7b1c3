"""Builds the tarball and the Debian package of this checkout, and the packages of the previous release.

`KEYCLUSTER_PACKAGES` names a directory that keeps them from run to run, such as `dist` after `make package`.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.support.cli.packaging import ROOT
from tests.support.released import COMMITS, unpack
from tests.support.site.kept_directory import kept_directory

HOST_PYTHON = Path(os.environ.get("KEYCLUSTER_HOST_PYTHON") or sys.base_prefix)
"""The prefix of the Python for release 0.8.0's wheels. It must work on Debian 12, and be outside home directories."""
NEXT_TARBALL = """
tar -xf keycluster-*.tar.xz; name=$(echo keycluster-*/); rm keycluster-*.tar.xz
sed --in-place '0,/^Version: .*/s//&.post1/' "$name"lib/*/site-packages/keycluster-*/METADATA
printf '01234567%032d' 0 | tee "$name"lib/*/site-packages/keycluster/COMMIT
tar -cf "${name%/}.tar.xz" "$name"; rm -r "$name"
"""
"""Replaces the tarball in a machine's working directory by one of a later release. It skips the compression."""


class Packages(NamedTuple):
    tarball: Path
    debian: Path


def build_packages(directory: Path) -> Packages:
    with kept_directory("KEYCLUSTER_PACKAGES", directory) as kept:
        if not any(kept.glob("*.deb")):
            subprocess.run([sys.executable, "-m", "tools.package", "--to", kept], cwd=ROOT, timeout=900, check=True)
    return Packages(next(kept.glob("*.tar.xz")), next(kept.glob("*.deb")))


def build_released_packages(directory: Path) -> Path:
    """Returns a checkout of release 0.8.0 with `wheels` and `dist`, built by its own tools."""
    with kept_directory("KEYCLUSTER_PACKAGES", directory) as kept:
        if not any((checkout := kept / "released").glob("dist/*.deb")):
            unpack(COMMITS["0.8.0"], checkout)
            script = """
                "$0/bin/python3" -m venv .venv; PATH=.venv/bin:$PATH
                pip wheel --quiet --wheel-dir wheels --require-hashes --requirement deploy/extras.lock
                pip wheel --quiet --wheel-dir wheels --no-deps .
                make package PYTHON="$0/bin/python3" FORMATS=deb"""
            subprocess.run(["sh", "-ec", script, HOST_PYTHON], cwd=checkout, timeout=900, check=True)
    return checkout
