"""Descriptors of files in memory and of processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from keycluster.node.common.system.descriptors import open_memory_file, wait_for_end
from keycluster.simulations.benchmarks.processes import region


def test_memory_file_is_not_inherited() -> None:
    with open(open_memory_file("test"), "w+b", buffering=0) as file:
        file.write(b"content")
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == b"content"
        assert not os.get_inheritable(file.fileno())


def test_memory_file_says_why_it_cannot_be_made() -> None:
    with pytest.raises(OSError, match="Invalid argument"):
        open_memory_file(1_000 * "x")


def exits_when_told() -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", "input(); exit(3)"], stdin=subprocess.PIPE, bufsize=0)


async def test_other_tasks_run_until_a_process_ends() -> None:
    with exits_when_told() as child:
        with trio.move_on_after(0.05) as waiting:
            await wait_for_end(child)
        assert waiting.cancelled_caught
        child.stdin.write(b"\n")
        with trio.fail_after(30):
            assert await wait_for_end(child) == 3
        assert await wait_for_end(child) == 3


@pytest.mark.nightly
def test_region_starts_where_os_has_no_functions_for_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lacks = "import os\nfor name in 'memfd_create', 'MFD_CLOEXEC', 'pidfd_open':\n    vars(os).pop(name, None)\n"
    (tmp_path / "sitecustomize.py").write_text(lacks)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with region(tmp_path / "region", nodes=3, processes=2) as running:
        assert len(running.server_pids()) == 2
