"""Finds the third-party programs that `make test-integrations` runs."""

import os
import shutil

import pytest

from tests.support.paths import TESTS

INSTALLED = TESTS.parent / ".programs" / "bin"
"""`make programs` installs conda-forge's programs here."""


def program(name: str) -> str:
    """Returns the program's path, preferring the pinned version to the system's. Fails the test if there is none."""
    path = shutil.which(name, path=os.pathsep.join([str(INSTALLED), os.environ["PATH"], "/usr/sbin"]))
    if path is None:
        pytest.fail(f"{name} isn't installed: see 'Integrations' in tests/README.md", pytrace=False)
    return path
