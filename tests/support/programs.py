"""Finds the third-party programs that `make test-integrations` runs."""

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.support.paths import TESTS

INSTALLED = TESTS.parent / ".programs" / "bin"
"""`make programs` installs conda-forge's programs here."""


def program(name: str) -> str:
    """Returns the program's path, preferring the pinned version to the system's. Fails the test if there is none."""
    path = shutil.which(name, path=os.pathsep.join([str(INSTALLED), os.environ["PATH"], "/usr/sbin"]))
    if path is None:
        pytest.fail(f"{name} isn't installed: see tests/integrations/README.md", pytrace=False)
    return path


def prefix_of(name: str) -> Path:
    """Returns the directory of a program that `make NAME` installs. Fails the test unless it has the pinned version."""
    prefix = INSTALLED.with_name(name)
    if not (prefix / f".installed-{makefile_versions()[name]}").exists():
        pytest.fail(f"{name} isn't installed in its pinned version: run `make {name}`", pytrace=False)
    return prefix


def makefile_versions() -> dict[str, str]:
    pins = re.findall(r"^(\w+)_VERSION := (\S+)$", (TESTS / "programs.mk").read_text(), re.MULTILINE)
    return {name.lower(): version for name, version in pins}
