"""A small signed audit trail, and a copy of it to tamper with."""

import shutil
from pathlib import Path

import msgspec
import pytest
import trio

from tests.support.trail.checking.small_trail import (
    SmallTrail,
)


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> SmallTrail:
    trail = SmallTrail(tmp_path_factory.mktemp("trail"))
    trio.run(trail.make)
    return trail


@pytest.fixture
def copy(made: SmallTrail, tmp_path: Path) -> Path:
    """The trail, to be tampered with."""
    folder = tmp_path / "objects"
    shutil.copytree(made.folder, folder)
    (tmp_path / "head.json").write_bytes(msgspec.json.encode(made.head()))
    return folder
