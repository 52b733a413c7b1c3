"""Installs the programs in `sdks/`, with their dependencies from each language's registry. Cached in `.sdks/`."""

import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest

from tests.support.paths import TESTS

SOURCES = TESTS / "region/clients/sdks"
INSTALLED = Path(__file__).parents[3] / ".sdks"
INSTALL_S_MAX = 900
NPM = "npm install --silent --no-package-lock --no-audit --no-fund --no-update-notifier --ignore-scripts"
GO = "go build -o program ."


@cache
def installed(name: str, command: str) -> Path:
    """Returns the installed program's directory. Skips the test if the language isn't installed."""
    words = command.split()
    if shutil.which(words[0]) is None:
        pytest.skip(f"there is no {words[0]} on this machine")
    folder = INSTALLED / name
    shutil.copytree(SOURCES / name, folder, dirs_exist_ok=True)
    subprocess.run(words, cwd=folder, check=True, timeout=INSTALL_S_MAX)
    return folder
