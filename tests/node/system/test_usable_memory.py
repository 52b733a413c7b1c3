"""How much memory a node may take, and how much of that its cache."""

import os
from pathlib import Path

import pytest

from keycluster.cli.node_process import default_cache_bytes
from keycluster.node.system.resources import usable_memory

MACHINE = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
MIB = 1 << 20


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
    if own is not None:
        (tmp_path / "own").write_text(own)
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    assert usable_memory(own_groups=tmp_path / "own", groups=tmp_path) == usable


@pytest.mark.parametrize(("memory", "cache"), [(128, 40), (4_096, 512), (65_536, 1_024)])
def test_cache_gets_an_eighth_within_bounds(memory: int, cache: int) -> None:
    assert default_cache_bytes(memory * MIB) == cache * MIB
