"""The file with the operator's access key."""

import os
from pathlib import Path

import pytest

from keycluster.cli.common.endpoints_file import write_private


def test_private_file_is_there_after_a_power_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The directory is synced after the file is named, or a region could outlive its only access key."""
    names_synced = []
    sync = os.fsync

    def note_sync(descriptor):
        if os.path.samestat(os.fstat(descriptor), tmp_path.stat()):
            names_synced.extend(os.listdir(tmp_path))
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", note_sync)
    write_private(tmp_path / "region.json", "{}")
    assert names_synced == ["region.json"]
