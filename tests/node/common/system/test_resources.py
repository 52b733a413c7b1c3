"""Detecting a node's memory and CPU limits, and the settings derived from them."""

import os
from pathlib import Path

import pytest

from keycluster.node.common.system.resources import usable_cores, usable_memory
from keycluster.node.kms.daemon import default_cache_bytes, default_processes

MACHINE = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
MIB = 1 << 20


def control_groups(folder: Path, own: str | None, files: dict[str, str]) -> dict[str, Path]:
    if own is not None:
        (folder / "own").write_text(own)
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)
    return {"own_groups": folder / "own", "groups": folder}


@pytest.mark.parametrize(
    ("own", "files", "usable"),
    [
        (None, {}, MACHINE),
        ("0::/\n", {"memory.max": "max\n"}, MACHINE),
        ("0::/\n", {"memory.max": "5000000\n"}, 5_000_000),
        ("0::/a/b.service\n", {"a/b.service/memory.max": "9000000\n", "a/memory.max": "7000000\n"}, 7_000_000),
        ("5:cpu:/c\n4:memory:/c\n", {"memory/c/memory.limit_in_bytes": "6000000\n"}, 6_000_000),
        ("4:memory:/c\n", {"memory/memory.limit_in_bytes": "9223372036854771712\n"}, MACHINE),
    ],
)
def test_the_lowest_limit_counts(tmp_path: Path, own: str | None, files: dict[str, str], usable: int) -> None:
    assert usable_memory(**control_groups(tmp_path, own, files)) == usable


@pytest.mark.parametrize(
    ("own", "files", "usable"),
    [
        (None, {}, 8),
        ("0::/\n", {"cpu.max": "max 100000\n"}, 8),
        ("0::/\n", {"cpu.max": "1600000 100000\n"}, 8),
        ("0::/\n", {"cpu.max": "10000 100000\n"}, 1),
        ("0::/a/b.service\n", {"a/b.service/cpu.max": "max 100000\n", "a/cpu.max": "250000 100000\n"}, 3),
        ("3:cpu,cpuacct:/\n", {"cpu,cpuacct/cpu.cfs_quota_us": "100000", "cpu,cpuacct/cpu.cfs_period_us": "50000"}, 2),
        ("3:cpu:/\n", {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 8),
    ],
)
def test_a_quota_limits_cores(tmp_path: Path, monkeypatch, own: str | None, files: dict[str, str], usable: int) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    assert usable_cores(**control_groups(tmp_path, own, files)) == usable


@pytest.mark.parametrize(("cores", "memory", "processes"), [(1, 8_192, 1), (2, 1_024, 2), (8, 300, 1), (64, 65_536, 4)])
def test_processes_need_a_core_and_memory_each(cores: int, memory: int, processes: int) -> None:
    assert default_processes(cores, memory * MIB) == processes


@pytest.mark.parametrize(("memory", "cache"), [(128, 40), (4_096, 512), (65_536, 1_024)])
def test_cache_gets_an_eighth_within_bounds(memory: int, cache: int) -> None:
    assert default_cache_bytes(memory * MIB) == cache * MIB
